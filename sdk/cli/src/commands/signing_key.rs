//! `felix signing-key`: rotating the keys that sign a tenant's tokens.

use clap::Subcommand;
use felix_control::SigningKeyIds;

use super::{Api, Context, Format, Outcome, OutputArgs, confirm, remark};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List the keys
    Ls(#[command(flatten)] OutputArgs),
    /// Create a key that verifies tokens but does not sign yet, and print its id
    Stage(#[command(flatten)] OutputArgs),
    /// Sign with a staged key; the previous key keeps verifying
    Activate {
        /// Key id
        kid: String,
    },
    /// Stop accepting a key; its tokens fail at once, on open connections too
    Retire {
        /// Key id
        kid: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl Verb {
    pub fn run(self, context: &Context) -> Outcome {
        let (api, all) =
            (Api::of(&context.settings)?, ["v1", "tenants", context.settings.tenant()?, "signing-keys"]);
        match self {
            Verb::Ls(_) if context.format == Format::Json => {
                context.format.one(&api.get::<SigningKeyIds>(&all)?)
            }
            Verb::Ls(_) => {
                let SigningKeyIds { current, verify_only, staged } = api.get(&all)?;
                context.format.rows(
                    &[std::slice::from_ref(&current), &verify_only[..]].concat(),
                    &["KEY", "STATE"],
                    |kid| {
                        let other = if staged.contains(kid) { "staged" } else { "previous" };
                        vec![kid.clone(), if *kid == current { "current" } else { other }.to_owned()]
                    },
                )
            }
            Verb::Stage(_) => {
                let ids: SigningKeyIds = api.post_empty(&all)?;
                context.format.secret(
                    &ids,
                    ids.staged.last().map_or("", String::as_str),
                    "staged; activate it with `felix signing-key activate`",
                )
            }
            Verb::Activate { kid } => {
                api.post_empty::<SigningKeyIds>(&[&all[..], &[&kid, "activate"]].concat())?;
                remark("activated; retire the previous key once its tokens have expired");
                Ok(())
            }
            Verb::Retire { kid, yes } => {
                confirm(&format!("void every token that key {kid} has signed"), yes)?;
                api.delete(&[&all[..], &[&kid]].concat()).map(|()| remark("retired"))
            }
        }
    }
}
