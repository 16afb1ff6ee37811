//! `felix idp`: the OpenID Connect providers that a tenant trusts.

use clap::Subcommand;
use felix_control::{ClaimMappings, IdpIssuer};
use ureq::http::Method;

use super::{Api, Context, Outcome, OutputArgs, confirm, joined, remark};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List the providers
    Ls(#[command(flatten)] OutputArgs),
    /// Trust a provider, or replace its settings
    Add {
        /// The `iss` claim of its tokens
        issuer: String,
        /// Accepted `aud` claim, usually the client id; repeatable
        #[arg(long, required = true)]
        audience: Vec<String>,
        /// Claim that identifies the user
        #[arg(long, default_value = "sub", value_name = "NAME")]
        subject_claim: String,
        /// Claim that lists the user's groups
        #[arg(long, value_name = "NAME")]
        groups_claim: Option<String>,
        /// Discovery document, if it is not at the issuer's standard path
        #[arg(long, value_name = "URL")]
        discovery_url: Option<String>,
        /// Key set, instead of discovery
        #[arg(long, value_name = "URL", conflicts_with = "discovery_url")]
        jwks_url: Option<String>,
    },
    /// Stop trusting a provider, which ends its users' refresh tokens
    Rm {
        /// The `iss` claim of its tokens
        issuer: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl Verb {
    pub fn run(self, context: &Context) -> Outcome {
        let (api, all) =
            (Api::of(&context.settings)?, ["v1", "tenants", context.settings.tenant()?, "idp-issuers"]);
        match self {
            Verb::Ls(_) => context.format.rows(
                &api.list(&all, "")?,
                &["ISSUER", "AUDIENCES", "SUBJECT_CLAIM", "GROUPS_CLAIM"],
                |idp: &IdpIssuer| {
                    let ClaimMappings { subject_claim, groups_claim } = &idp.claim_mappings;
                    vec![
                        idp.issuer.clone(),
                        joined(&idp.audiences),
                        subject_claim.clone(),
                        joined(groups_claim.as_slice()),
                    ]
                },
            ),
            Verb::Add {
                issuer,
                audience: audiences,
                subject_claim,
                groups_claim,
                discovery_url,
                jwks_url,
            } => {
                if subject_claim != "sub" {
                    remark(&format!(
                        "warning: only `sub` is guaranteed to identify a user; anyone who can set `{subject_claim}` at \
                         the provider can take over another user's roles"
                    ));
                }
                let idp = IdpIssuer {
                    issuer,
                    audiences,
                    discovery_url,
                    jwks_url,
                    claim_mappings: ClaimMappings { subject_claim, groups_claim },
                };
                api.change(&Method::POST, &all, &idp).map(|()| remark("added"))
            }
            Verb::Rm { issuer, yes } => {
                confirm(&format!("stop trusting {issuer}"), yes)?;
                api.delete(&[&all[..], &[&issuer]].concat()).map(|()| remark("removed"))
            }
        }
    }
}
