//! A saved context: connection settings in a JSON file.
//! Invariants: a context holds absolute paths and no secret.
//! Not here: precedence (`settings`).

use std::path::{Path, PathBuf};

use felix_sdk_client::internal::Learned;
use felix_wire::text::{excerpt, read_text};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::failure::{Failure, Outcome};
use crate::private_file;
use crate::settings::{TargetArgs, broker_list};

/// The file of a context.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Saved {
    pub brokers: Option<Vec<String>>,
    pub controlplane_url: Option<String>,
    pub tenant: Option<String>,
    pub namespace: Option<String>,
    pub ca_file: Option<PathBuf>,
    pub controlplane_ca_file: Option<PathBuf>,
    pub server_name: Option<String>,
    pub token_file: Option<PathBuf>,
    pub controlplane_token_file: Option<PathBuf>,
    pub credential_file: Option<PathBuf>,
    pub controlplane_credential_file: Option<PathBuf>,
    pub client_cert_file: Option<PathBuf>,
    pub client_key_file: Option<PathBuf>,
}

impl Saved {
    /// Returns `None` if the file is missing, or is a ready file of `felix dev`.
    pub fn read(path: &Path) -> Outcome<Option<Saved>> {
        let invalid = |why: String| Failure::usage(format!("{}: {}", path.display(), why));
        let text = match read_text(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|error| invalid(error.to_string()))?,
        };
        if serde_json::from_str::<serde_json::Value>(&text).is_ok_and(|json| json.get("pids").is_some()) {
            return Ok(None);
        }
        serde_json::from_str(&text)
            .map(Some)
            .map_err(|error| invalid(format!("not a context: {}", excerpt(&error.to_string()))))
    }

    pub fn write(&self, path: &Path) -> Outcome {
        let mut json = json!(self);
        json.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
        private_file::save(path, format!("{json:#}\n"))
    }

    pub fn learned(&self, path: &Path) -> Learned {
        Learned::of_context(
            path,
            self.controlplane_url.as_deref(),
            self.brokers.as_deref().unwrap_or_default(),
        )
    }

    /// Takes every setting that the flags name.
    pub fn update(&mut self, flags: TargetArgs) -> Outcome {
        if flags.token.is_some() || flags.controlplane_token.is_some() || flags.dev.is_some() {
            return Err(Failure::usage(
                "a context stores only file names; use --credential-file or the --*token-file flags",
            ));
        }
        if flags.credential_file.is_some()
            || flags.token_file.is_some()
            || flags.controlplane_token_file.is_some()
        {
            self.forget_identity();
        }
        self.brokers = flags.brokers.map(|list| broker_list(&list.join(","))).or(self.brokers.take());
        for (saved, flag) in [
            (&mut self.controlplane_url, flags.controlplane_url),
            (&mut self.tenant, flags.tenant),
            (&mut self.namespace, flags.namespace),
            (&mut self.server_name, flags.server_name),
        ] {
            *saved = flag.or(saved.take());
        }
        for (saved, flag) in [
            (&mut self.ca_file, flags.ca_file),
            (&mut self.controlplane_ca_file, flags.controlplane_ca_file),
            (&mut self.token_file, flags.token_file),
            (&mut self.controlplane_token_file, flags.controlplane_token_file),
            (&mut self.credential_file, flags.credential_file.clone()),
            (&mut self.controlplane_credential_file, flags.credential_file),
            (&mut self.client_cert_file, flags.client_cert_file),
            (&mut self.client_key_file, flags.client_key_file),
        ] {
            *saved = flag.as_deref().map(existing).transpose()?.or(saved.take());
        }
        Ok(())
    }

    pub fn forget_identity(&mut self) {
        (self.token_file, self.controlplane_token_file) = (None, None);
        (self.credential_file, self.controlplane_credential_file) = (None, None);
    }
}

fn existing(path: &Path) -> Outcome<PathBuf> {
    let absolute = path.metadata().and_then(|_| std::path::absolute(path));
    let absolute = absolute.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    absolute
        .to_str()
        .map(PathBuf::from)
        .ok_or_else(|| Failure::usage(format!("{} is not UTF-8", path.display())))
}
