//! `felix tenant`.

use clap::Subcommand;
use felix_control::{Tenant, TenantCreate};

use super::loss::{self, confirm_loss};
use super::{Api, Context, Outcome, OutputArgs, remark, show_created};
use crate::named::absent;

const BACKUPS_REMAIN: &str = "any backups of its streams remain in the object stores; only a cluster administrator can \
    list, restore or delete them, after creating the tenant again";

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List tenants
    Ls(#[command(flatten)] OutputArgs),
    /// Show one tenant
    Info {
        /// Tenant id
        tenant_id: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Create a tenant
    Create {
        /// Tenant id
        tenant_id: String,
        /// Human-readable name
        #[arg(long, default_value = "")]
        display_name: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show or change a tenant's quota
    Quota(super::quota::QuotaArgs),
    /// Delete a tenant with everything in it, except the backups of its streams
    Rm {
        /// Tenant id
        tenant_id: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl Verb {
    /// # Errors The control plane's error.
    pub fn run(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        let all = ["v1", "tenants"];
        match self {
            Verb::Ls(_) => {
                context.format.rows(&api.list::<Tenant>(&all, "")?, &["TENANT", "NAME"], |tenant| {
                    vec![tenant.tenant_id.clone(), tenant.display_name.clone()]
                })
            }
            Verb::Info { tenant_id, .. } => {
                let found =
                    api.list::<Tenant>(&all, "")?.into_iter().find(|tenant| tenant.tenant_id == tenant_id);
                context.format.one(&found.ok_or_else(|| absent("tenant", &tenant_id))?)
            }
            Verb::Create { tenant_id, display_name, .. } => {
                let body = TenantCreate { tenant_id, display_name };
                show_created(context.format, &api.post::<Tenant>(&all, &body)?)
            }
            Verb::Quota(args) => args.run(context, &api),
            Verb::Rm { tenant_id, yes } => {
                let count = loss::reported(&api, &[&tenant_id], None);
                confirm_loss(
                    &format!("delete the tenant `{tenant_id}` and everything in it except backups ({count})"),
                    yes,
                )?;
                let gone = api.delete(&["v1", "tenants", &tenant_id]);
                gone.map_err(|failure| failure.if_not_found(absent("tenant", &tenant_id)))?;
                remark("deleted");
                remark(BACKUPS_REMAIN);
                Ok(())
            }
        }
    }
}
