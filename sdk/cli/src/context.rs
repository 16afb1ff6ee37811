//! `felix context`: saved connection settings, one JSON file each. The context `dev` is the ready file of `felix dev`.
//! Not here: the file and its precedence (`felix_sdk_tools`).

use std::path::{Path, PathBuf};

use clap::Subcommand;
use felix_control::{Audience, ExchangeRequest, NameKind, check_name};
use felix_sdk_client::internal::{
    DEFAULT_CONTEXT, Learned, context_path, current_context, current_context_path,
};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{OutputArgs, remark};
use felix_sdk_tools::private_file;
use felix_sdk_tools::saved::Saved;
use felix_sdk_tools::settings::{Secret, Settings, TargetArgs, variable};
use felix_wire::text::read_text;
use serde_json::json;

use super::commands::token::exchange;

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
#[cfg(target_os = "linux")]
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
        if let Err(failure) = Saved::read(path) {
            remark(&format!("warning: {failure}"));
        }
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
