//! `felix token`: development tokens from a running `felix dev`, and what a token says.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use felix_wire::control::{Audience, Claims, DevTokenAnswer, DevTokenRequest, Permission};
use felix_wire::input;

use super::{Api, Context, Failure, Format, Outcome, OutputArgs, remark};
use crate::cli::claims::claims;
use crate::cli::date;
use crate::cli::failure::output_failed;
use crate::token::one_token;

/// Who a token is for.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum AudienceArg {
    Broker,
    #[value(alias = "control-plane")]
    Controlplane,
}

/// Every action, with the objects that it is about and what it lets do.
const RIGHTS: &str = "\
A permission is ACTION:OBJECT. A * matches a whole name and everything below it.

For brokers:
  stream.publish    stream:TENANT/NAMESPACE/STREAM   publish, commit
  stream.subscribe  stream:TENANT/NAMESPACE/STREAM   subscribe, read, consume in its groups
  group.consume     group:TENANT/NAMESPACE/STREAM/GROUP   poll and acknowledge records of a group
  group.manage      group:TENANT/NAMESPACE/STREAM/GROUP   create, seek, describe and delete a group
  cache.read        cache:TENANT/NAMESPACE/CACHE, or cache:TENANT/NAMESPACE/CACHE/KEY, where KEY may end in a star
  cache.write       the same
  stream.manage     stream:TENANT/NAMESPACE/STREAM   manage its groups, inspect its shards

For the control plane (--audience controlplane):
  stream.manage     stream:TENANT/NAMESPACE/STREAM   list, create, change and delete streams
  cache.manage      cache:TENANT/NAMESPACE/CACHE     list, create and delete caches
  ns.manage         namespace:TENANT/NAMESPACE       namespaces, and everything in them
  tenant.manage     tenant:TENANT                    everything in the tenant; cluster:* for tenants themselves
  node.view         cluster:*                        brokers and who serves which shard
  node.manage       cluster:*, or node:NODE          drain and remove brokers; be that broker

Known and used by nothing yet: rbac.view, rbac.policy.manage, rbac.assignment.manage, token.delegate";

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// Create and print a token for a `felix dev` cluster
    #[command(after_help = RIGHTS)]
    Create {
        /// Permission to grant, such as stream.publish:stream:demo/default/* (see below); repeatable
        #[arg(long, required = true, value_name = "ACTION:OBJECT", value_parser = permission)]
        permission: Vec<String>,
        /// Token lifetime
        #[arg(long, default_value = "15m", value_name = "TIME", value_parser = input::seconds)]
        ttl: Duration,
        /// Server that will accept the token
        #[arg(long, value_enum, default_value = "broker")]
        audience: AudienceArg,
        /// User or service that the token identifies
        #[arg(long, default_value = "developer")]
        principal: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show a token's claims without verifying them
    Info {
        /// Token file, or - for standard input (the default)
        file: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl Verb {
    pub fn output(&self) -> OutputArgs {
        match self {
            Verb::Create { output, .. } | Verb::Info { output, .. } => *output,
        }
    }

    /// # Errors
    /// `Usage` without a `felix dev` or for what is no token, else what the control plane said.
    pub fn run(self, context: &Context) -> Outcome {
        match self {
            Verb::Create { permission, ttl, audience, principal, .. } => {
                let (url, secret) = context.settings.bootstrap()?;
                let api = Api::bootstrap(url, secret.clone())?;
                let request = DevTokenRequest {
                    principal,
                    permissions: permission,
                    ttl_seconds: Some(ttl.as_secs()),
                    audience: match audience {
                        AudienceArg::Broker => Audience::Broker,
                        AudienceArg::Controlplane => Audience::ControlPlane,
                    },
                };
                show(context, &mint(&api, context.settings.tenant()?, &request)?)
            }
            Verb::Info { file, .. } => {
                let text = match file.filter(|path| path.as_os_str() != "-") {
                    Some(path) => input::read_text(&path)
                        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?,
                    None => input::read_text_from(io::stdin())
                        .map_err(|error| Failure::usage(format!("standard input: {error}")))?,
                };
                let text = one_token(&text).map_err(Failure::usage)?;
                let claims = claims(text).ok_or_else(|| Failure::usage("this is not a token"))?;
                match context.format {
                    Format::Json => context.format.one(&claims),
                    Format::Table => context.format.one(&readable(&claims, date::now_s())?),
                }
            }
        }
    }
}

/// Asks the bootstrap listener for a development token.
///
/// # Errors
/// What the control plane said.
pub fn mint(api: &Api, tenant: &str, request: &DevTokenRequest) -> Outcome<DevTokenAnswer> {
    let path = ["internal", "bootstrap", "tenants", tenant, "dev-token"];
    api.post(&path, request).map(|answer| answer.document)
}

fn show(context: &Context, answer: &DevTokenAnswer) -> Outcome {
    if context.format == Format::Json {
        return context.format.one(answer);
    }
    // Alone on standard output, so that it can be redirected into a token file.
    writeln!(io::stdout(), "{}", answer.felix_token).map_err(|error| output_failed(&error))?;
    remark(&format!("valid for {} s", answer.expires_in));
    Ok(())
}

fn permission(text: &str) -> Result<String, String> {
    Permission::parse(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

/// The claims with dates for people.
fn readable(claims: &Claims, now_s: u64) -> Outcome<serde_json::Value> {
    let mut shown = serde_json::to_value(claims).map_err(|error| Failure::other(error.to_string()))?;
    for (name, at_s) in [("iat", Some(claims.iat)), ("nbf", claims.nbf), ("exp", Some(claims.exp))] {
        let Some(at_s) = at_s else { continue };
        let expired = if name == "exp" && at_s <= now_s { "EXPIRED: " } else { "" };
        shown[name] = format!("{expired}{}", date::show(at_s, now_s)).into();
    }
    Ok(shown)
}

#[cfg(test)]
mod tests {
    use felix_wire::control::Action;

    use super::*;

    #[test]
    fn a_right_is_checked_before_anything_is_sent() {
        assert!(permission("stream.publish:stream:demo/default/*").is_ok());
        let error = permission("stream.eat:stream:demo/default/*").unwrap_err();
        assert!(error.contains("stream.subscribe"), "{error}");
    }

    #[test]
    fn the_help_names_every_right() {
        for action in Action::ALL {
            assert!(RIGHTS.contains(action.as_str()), "{action}");
        }
    }

    #[test]
    fn dates_are_for_people_and_an_expired_token_is_said_to_be() {
        let body = r#"{"iss":"i","aud":"a","sub":"me","tid":"demo","iat":1,"exp":61,"perms":[]}"#;
        let claims: Claims = serde_json::from_str(body).unwrap();
        assert_eq!(readable(&claims, 1).unwrap()["exp"], "1970-01-01 00:01:01 UTC, in 1m");
        assert_eq!(readable(&claims, 121).unwrap()["exp"], "EXPIRED: 1970-01-01 00:01:01 UTC, 1m ago");
        assert_eq!(readable(&claims, 121).unwrap()["iat"], "1970-01-01 00:00:01 UTC, 2m ago");
    }
}
