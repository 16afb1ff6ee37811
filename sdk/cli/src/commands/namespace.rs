//! `felix namespace`: the namespaces of the tenant in use.

use clap::Subcommand;
use felix_control::{Namespace, NamespaceCreate};

use super::loss::{self, confirm_loss};
use super::{Api, Context, Outcome, OutputArgs, remark, show_created};
use crate::named::absent;

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List namespaces
    Ls(#[command(flatten)] OutputArgs),
    /// Show one namespace
    Info {
        /// Namespace name
        name: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Create a namespace
    Create {
        /// Namespace name
        name: String,
        /// Human-readable name
        #[arg(long, default_value = "")]
        display_name: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Delete a namespace with everything in it
    Rm {
        /// Namespace name
        name: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl Verb {
    /// # Errors The control plane's error.
    pub fn run(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        let tenant = context.settings.tenant()?;
        let all = ["v1", "tenants", tenant, "namespaces"];
        match self {
            Verb::Ls(_) => {
                context.format.rows(&api.list::<Namespace>(&all, "")?, &["NAMESPACE", "NAME"], |namespace| {
                    vec![namespace.namespace.clone(), namespace.display_name.clone()]
                })
            }
            Verb::Info { name, .. } => {
                let found = api.list::<Namespace>(&all, "")?.into_iter().find(|item| item.namespace == name);
                context.format.one(&found.ok_or_else(|| absent("namespace", &name))?)
            }
            Verb::Create { name, display_name, .. } => {
                let body = NamespaceCreate { namespace: name, display_name };
                show_created(context.format, &api.post::<Namespace>(&all, &body)?)
            }
            Verb::Rm { name, yes } => {
                let count = loss::reported(&api, &[tenant, &name], None);
                confirm_loss(&format!("delete the namespace `{name}` and everything in it ({count})"), yes)?;
                let gone = api.delete(&["v1", "tenants", tenant, "namespaces", &name]);
                gone.map_err(|failure| failure.if_not_found(absent("namespace", &name)))?;
                remark("deleted");
                Ok(())
            }
        }
    }
}
