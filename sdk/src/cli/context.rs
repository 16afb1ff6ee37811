//! `felix context`: saved connection settings, one JSON file each. The context `dev` is the ready file of `felix dev`.
//! Invariants: a context holds absolute paths and no secret.
//! Not here: precedence (`settings`).

use std::path::{Path, PathBuf};

use clap::Subcommand;
use felix_wire::control::{Audience, ExchangeRequest, NameKind, check_name};
use felix_wire::input::{excerpt, read_text};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::commands::token::exchange;
use super::failure::{Failure, Kind, Outcome};
use super::output::{OutputArgs, remark};
use super::settings::{Secret, Settings, TargetArgs, broker_list};
use super::{private_file, variable};
use crate::client::env::{DEFAULT_CONTEXT, context_path, current_context, current_context_path};
use crate::learned::Learned;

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

    pub(crate) fn learned(&self, path: &Path) -> Learned {
        Learned::of_context(
            path,
            self.controlplane_url.as_deref(),
            self.brokers.as_deref().unwrap_or_default(),
        )
    }

    /// Takes every setting that the flags name.
    fn update(&mut self, flags: TargetArgs) -> Outcome {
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
        for (own, flag) in [
            (&mut self.controlplane_url, flags.controlplane_url),
            (&mut self.tenant, flags.tenant),
            (&mut self.namespace, flags.namespace),
            (&mut self.server_name, flags.server_name),
        ] {
            *own = flag.or(own.take());
        }
        for (own, flag) in [
            (&mut self.ca_file, flags.ca_file),
            (&mut self.controlplane_ca_file, flags.controlplane_ca_file),
            (&mut self.token_file, flags.token_file),
            (&mut self.controlplane_token_file, flags.controlplane_token_file),
            (&mut self.credential_file, flags.credential_file.clone()),
            (&mut self.controlplane_credential_file, flags.credential_file),
            (&mut self.client_cert_file, flags.client_cert_file),
            (&mut self.client_key_file, flags.client_key_file),
        ] {
            *own = flag.as_deref().map(existing).transpose()?.or(own.take());
        }
        Ok(())
    }

    fn forget_identity(&mut self) {
        (self.token_file, self.controlplane_token_file) = (None, None);
        (self.credential_file, self.controlplane_credential_file) = (None, None);
    }
}

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// Save the connection flags under a name, or update that context with them
    Add {
        /// Name of the context
        name: String,
        /// Sign in with this OIDC token (- for standard input), and keep its refresh tokens
        #[arg(long, value_name = "FILE")]
        id_token_file: Option<PathBuf>,
    },
    /// Make a context the default; `dev` returns to `felix dev`
    Use {
        /// Name of the context
        name: String,
    },
    /// List the saved contexts
    Ls(#[command(flatten)] OutputArgs),
    /// Delete a context, but not the files that it names
    Rm {
        /// Name of the context
        name: String,
    },
}

impl Verb {
    pub fn output(&self) -> OutputArgs {
        if let Verb::Ls(output) = self { *output } else { OutputArgs::default() }
    }

    pub fn run(self, flags: TargetArgs) -> Outcome {
        match self {
            Verb::Add { name, id_token_file } => add(&name, flags, id_token_file.as_deref()),
            Verb::Use { name } => {
                if name != DEFAULT_CONTEXT {
                    find(&name)?;
                }
                make_current(&name)
            }
            Verb::Ls(output) => list(output),
            Verb::Rm { name } => {
                let path = find(&name)?;
                if current_context(&variable) == name {
                    make_current(DEFAULT_CONTEXT)?;
                }
                Learned::of(&path, "").forget();
                std::fs::remove_file(&path)
                    .map(|()| remark(&format!("removed context {name}")))
                    .map_err(|error| Failure::other(format!("{}: {error}", path.display())))
            }
        }
    }
}

/// Where a new context goes. Creates the directory.
pub fn path_for(name: &str) -> Outcome<PathBuf> {
    if name == DEFAULT_CONTEXT || check_name(NameKind::Tenant, name).is_err() {
        return Err(Failure::usage(
            "a context's name has letters, digits, '-', '_' and '.', and `dev` belongs to `felix dev`",
        ));
    }
    Ok(directory()?.join(format!("{name}.json")))
}

/// The refusal to replace a context.
pub fn exists(name: &str) -> Failure {
    Failure::usage(format!(
        "the context `{name}` exists; pass --context NAME, or run `felix context rm {name}`"
    ))
}

pub fn make_current(name: &str) -> Outcome {
    directory()?;
    private_file::save(&current_context_path(&variable).unwrap_or_default(), format!("{name}\n"))?;
    remark(&format!("using context {name}"));
    Ok(())
}

fn directory() -> Outcome<PathBuf> {
    let any = context_path(DEFAULT_CONTEXT, &variable).and_then(|path| std::path::absolute(path).ok());
    let directory = any.as_deref().and_then(Path::parent);
    let directory = directory
        .ok_or_else(|| Failure::usage("no directory for contexts; set FELIX_CONTEXT_DIR or HOME"))?;
    private_file::create_private_dir(directory)
        .map_err(|error| Failure::other(format!("{}: {error}", directory.display())))?;
    Ok(directory.to_owned())
}

fn find(name: &str) -> Outcome<PathBuf> {
    let missing =
        || Failure::new(Kind::NotFound, format!("there is no context `{name}`; see `felix context ls`"));
    Some(path_for(name)?).filter(|path| path.exists()).ok_or_else(missing)
}

fn existing(path: &Path) -> Outcome<PathBuf> {
    let absolute = path.metadata().and_then(|_| std::path::absolute(path));
    let absolute = absolute.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    absolute
        .to_str()
        .map(PathBuf::from)
        .ok_or_else(|| Failure::usage(format!("{} is not UTF-8", path.display())))
}

/// `--context` names a context to start from.
fn add(name: &str, flags: TargetArgs, id_token_file: Option<&Path>) -> Outcome {
    let path = path_for(name)?;
    let mut saved =
        Saved::read(&flags.context.as_deref().map_or(Ok(path.clone()), find)?)?.unwrap_or_default();
    saved.update(flags)?;
    if saved.brokers.is_none() && saved.controlplane_url.is_none() {
        return Err(Failure::usage("a context needs --brokers or --controlplane-url"));
    }
    if let Some(file) = id_token_file {
        let (settings, id_token) = (
            Settings::from_saved(saved.clone(), &path),
            Secret::Text(super::commands::token::read(Some(file))?),
        );
        let sign_in = |audience: Audience| {
            let issued =
                exchange(&settings, &id_token, &ExchangeRequest { audience, ..ExchangeRequest::default() })?;
            let file = path.with_extension(format!("{}.refresh", audience.as_str()));
            private_file::save(&file, issued.refresh_token).map(|()| Some(file))
        };
        saved.forget_identity();
        (saved.credential_file, saved.controlplane_credential_file) =
            (sign_in(Audience::Broker)?, sign_in(Audience::ControlPlane)?);
    }
    saved.write(&path)?;
    remark(&format!("saved context {name}"));
    Ok(())
}

fn list(output: OutputArgs) -> Outcome {
    let (current, mut all) = (current_context(&variable), Vec::new());
    let mut files =
        Vec::from_iter(directory()?.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()));
    files.sort();
    for path in files.iter().filter(|path| path.extension().is_some_and(|extension| extension == "json")) {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let saved: serde_json::Value =
            read_text(path).ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
        let [url, tenant] = ["controlplane_url", "tenant"].map(|field| saved.get(field));
        all.push(
            json!({"name": name, "current": name == current, "controlplane_url": url, "tenant": tenant}),
        );
    }
    output.output.rows(&all, &["NAME", "CURRENT", "CONTROL_PLANE", "TENANT"], |row| {
        let text = |field: &str| row[field].as_str().unwrap_or("-").to_owned();
        vec![
            text("name"),
            if row["current"] == true { "*" } else { "" }.to_owned(),
            text("controlplane_url"),
            text("tenant"),
        ]
    })
}
