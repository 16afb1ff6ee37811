//! `felix rbac`: policies and role assignments.

use clap::{Args, Subcommand};
use felix_control::{GroupingRule, PolicyRule};
use ureq::http::Method;

use super::{Api, Context, Outcome, OutputArgs, remark};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// Manage what roles and principals may do
    #[command(subcommand)]
    Policy(Rules<Policy>),
    /// Manage who has which role
    #[command(subcommand)]
    Grouping(Rules<Grouping>),
}

#[derive(Clone, Debug, Subcommand)]
pub enum Rules<R: Args> {
    /// List the rules
    Ls(#[command(flatten)] OutputArgs),
    /// Add a rule; it applies to tokens issued from now on
    Add(#[command(flatten)] R),
    /// Remove a rule, and revoke the tokens that depend on it
    Rm(#[command(flatten)] R),
}

#[derive(Clone, Debug, Args)]
pub struct Policy {
    /// Role, principal or group, such as role:writer
    subject: String,
    /// Object, such as stream:main/default/*
    object: String,
    /// Action, such as stream.publish; `felix token create --help` lists them
    action: String,
}

#[derive(Clone, Debug, Args)]
pub struct Grouping {
    /// Principal, or group:ISSUER#NAME
    user: String,
    /// Role, such as role:writer
    role: String,
}

impl Verb {
    pub fn run(self, context: &Context) -> Outcome {
        let (api, tenant) = (Api::of(&context.settings)?, context.settings.tenant()?);
        let [policies, groupings] =
            ["policies", "groupings"].map(|name| ["v1", "tenants", tenant, "rbac", name]);
        let removes = matches!(self, Verb::Policy(Rules::Rm(_)) | Verb::Grouping(Rules::Rm(_)));
        let (method, done) = if removes { (Method::DELETE, "removed") } else { (Method::POST, "added") };
        match self {
            Verb::Policy(Rules::Ls(_)) => context.format.rows(
                &api.list(&policies, "")?,
                &["SUBJECT", "OBJECT", "ACTION"],
                |rule: &PolicyRule| vec![rule.subject.clone(), rule.object.clone(), rule.action.clone()],
            ),
            Verb::Grouping(Rules::Ls(_)) => {
                context.format.rows(&api.list(&groupings, "")?, &["USER", "ROLE"], |rule: &GroupingRule| {
                    vec![rule.user.clone(), rule.role.clone()]
                })
            }
            Verb::Policy(
                Rules::Add(Policy { subject, object, action })
                | Rules::Rm(Policy { subject, object, action }),
            ) => {
                api.change(&method, &policies, &PolicyRule { subject, object, action }).map(|()| remark(done))
            }
            Verb::Grouping(Rules::Add(Grouping { user, role }) | Rules::Rm(Grouping { user, role })) => {
                api.change(&method, &groupings, &GroupingRule { user, role }).map(|()| remark(done))
            }
        }
    }
}
