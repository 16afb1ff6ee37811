//! `felix key`: service keys, the long-lived credentials of applications.

use std::time::Duration;

use clap::Subcommand;
use felix_control::{KeyRequest, ServiceKey};
use felix_process::input;
use felix_sdk_tools::date;

use super::token::{RIGHTS, permission};
use super::{Api, Context, Outcome, OutputArgs, confirm, remark};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// Create and print a key, for --credential-file; it is shown only once
    #[command(after_help = RIGHTS)]
    Create {
        /// User or service that the key identifies
        principal: String,
        /// Permission to grant, such as stream.publish:stream:main/default/* (see below); repeatable
        #[arg(long, required = true, value_name = "ACTION:OBJECT", value_parser = permission)]
        permission: Vec<String>,
        /// Lifetime [default: until it is deleted or revoked]
        #[arg(long, value_name = "TIME", value_parser = input::seconds)]
        ttl: Option<Duration>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List the keys, without their secrets
    Ls(#[command(flatten)] OutputArgs),
    /// Delete a key and void the tokens that were issued for it
    Rm {
        /// Key id, as shown by `felix key ls`
        id: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl Verb {
    pub fn run(self, context: &Context) -> Outcome {
        let (api, all) =
            (Api::of(&context.settings)?, ["v1", "tenants", context.settings.tenant()?, "service-keys"]);
        match self {
            Verb::Create { principal, permission: permissions, ttl, .. } => {
                let request =
                    KeyRequest { principal, permissions, ttl_seconds: ttl.map(|ttl| ttl.as_secs()) };
                let key: ServiceKey = api.post(&all, &request)?.document;
                context.format.secret(
                    &key,
                    key.key.as_deref().unwrap_or_default(),
                    &format!("created key {}", key.id),
                )
            }
            Verb::Ls(_) => context.format.rows(
                &api.list(&all, "")?,
                &["ID", "PRINCIPAL", "CREATED", "EXPIRES", "PERMISSIONS"],
                |key: &ServiceKey| {
                    let [created, expires] = [Some(key.created_at), key.expires_at]
                        .map(|at| at.map_or("never".to_owned(), |at| date::show(at, date::now_s())));
                    let more = Some(key.permissions.len())
                        .filter(|count| *count > 1)
                        .map(|count| format!("and {} more", count - 1));
                    let permissions =
                        Vec::from_iter(key.permissions.first().cloned().into_iter().chain(more)).join(" ");
                    vec![key.id.clone(), key.principal.clone(), created, expires, permissions]
                },
            ),
            Verb::Rm { id, yes } => {
                confirm(&format!("delete key {id}"), yes)?;
                api.delete(&[&all[..], &[&id]].concat()).map(|()| remark("deleted"))
            }
        }
    }
}
