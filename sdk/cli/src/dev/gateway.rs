//! The gateway of a development cluster. It also accepts plain HTTP, so that a browser needs no CA.

use std::ffi::OsString;
use std::io;
use std::time::Duration;

use felix_sdk_tools::dev_file::DevFile;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_wire::text::shell_quote;
use serde::de::IgnoredAny;

use super::certificates::Certificates;
use super::folder::Folder;
use super::port::Port;
use super::server::Launch;
use super::supervisor::Supervisor;

const NAME: &str = "felix gateway";
/// Longer than the gateway waits for its requests.
const STOP: Duration = Duration::from_secs(12);

pub struct Gateway {
    pub server: Supervisor<IgnoredAny>,
    port: Port,
}

impl Gateway {
    pub fn new(port: u16) -> io::Result<Gateway> {
        Ok(Gateway { server: Supervisor::new(NAME.to_owned()), port: Port::tcp(port)? })
    }

    pub fn url(&self) -> String {
        format!("https://{}", self.port.address())
    }

    pub fn console_url(&self) -> String {
        format!("http://{}", self.port.address())
    }

    pub fn launch(
        &self,
        file: &DevFile,
        folder: &Folder,
        tls: &Certificates,
        origins: &[String],
    ) -> Outcome<Launch> {
        let console =
            [file.controlplane_url.clone(), file.controlplane_url.replace("127.0.0.1", "localhost")];
        let ready_file = folder.ready_file("gateway");
        let flags: [(&str, OsString); 9] = [
            ("--listen", self.port.address().to_string().into()),
            ("--tls-cert", tls.leaf_file.clone().into()),
            ("--tls-key", tls.leaf_key_file.clone().into()),
            ("--allow-origin", [&console, origins].concat().join(",").into()),
            ("--ready-file", ready_file.clone().into()),
            ("--brokers", file.brokers().join(",").into()),
            ("--ca-file", file.ca_file.clone().into()),
            ("--controlplane-url", file.controlplane_url.clone().into()),
            ("--tenant", file.tenant.clone().into()),
        ];
        let flags = flags.into_iter().flat_map(|(name, value)| [name.into(), value]);
        Ok(Launch {
            name: NAME,
            program: std::env::current_exe().map_err(|error| Failure::other(error.to_string()))?,
            arguments: ["gateway", "--plaintext"].map(OsString::from).into_iter().chain(flags).collect(),
            // It must not pick up the context of another cluster.
            environment: vec![(
                felix_sdk_client::internal::CONTEXT_DIR_ENV,
                folder.root().join("no-contexts").display().to_string(),
            )],
            ready_file,
            log_file: folder.log_file("gateway"),
        })
    }

    /// Returns whether it shut down gracefully.
    pub async fn stop(&mut self) -> bool {
        self.server.stop(STOP).await
    }
}

/// A curl command that publishes a record; empty without a gateway.
pub fn example(file: &DevFile, stream: &str) -> String {
    let Some(url) = &file.gateway_url else { return String::new() };
    let [ca, token] = [&file.ca_file, &file.token_file].map(|path| shell_quote(&path.display().to_string()));
    format!(
        "Publish over HTTP, or leave out `-d hello` to read:\n\n  curl --cacert {ca} \\\n    \
         -H \"Authorization: Bearer $(cat {token})\" \\\n    \
         {url}/v1/namespaces/{}/streams/{stream}/records -d hello\n\n",
        file.namespace
    )
}
