//! `felix token certificate`: a client certificate that is bound to a principal. Its key is created here and never sent.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use felix_control::{ClientCertificate, ClientCertificateRequest};
use felix_process::input;
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::remark;
use felix_sdk_tools::settings::Settings;
use felix_sdk_tools::{date, private_file};
use rcgen::{CertificateParams, KeyPair};

#[derive(Clone, Debug, Args)]
pub struct CertificateArgs {
    /// Principal whose tokens the certificate goes with
    principal: String,
    /// File for the certificate and its key (PEM), to be passed as --client-cert-file
    file: PathBuf,
    /// Certificate lifetime
    #[arg(long, default_value = "90d", value_name = "TIME", value_parser = input::seconds)]
    ttl: Duration,
}

impl CertificateArgs {
    pub fn run(self, settings: &Settings) -> Outcome {
        let failed = |error: rcgen::Error| Failure::other(error.to_string());
        let key = KeyPair::generate().map_err(failed)?;
        let csr =
            CertificateParams::default().serialize_request(&key).and_then(|csr| csr.pem()).map_err(failed)?;
        let request =
            ClientCertificateRequest { principal: self.principal, csr, ttl_seconds: self.ttl.as_secs() };
        let path = ["v1", "tenants", settings.tenant()?, "client-certificates"];
        let issued: ClientCertificate = Api::of(settings)?.post(&path, &request)?.document;
        private_file::save(&self.file, issued.certificate + &key.serialize_pem())?;
        remark(&format!("valid until {}", date::show(issued.expires_at, date::now_s())));
        Ok(())
    }
}
