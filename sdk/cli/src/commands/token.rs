//! `felix token`: creating, exchanging, inspecting and revoking tokens.

mod certificate;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use felix_control::{
    Audience, Claims, DelegateRequest, DelegatedToken, DevTokenAnswer, DevTokenRequest, ExchangeRequest,
    IssuedToken, Permission, RevokeRequest, Revoked, TOKEN_EXCHANGE_GRANT,
};
use felix_process::input;
use felix_sdk_client::internal::one_token;
use felix_sdk_tools::claims::claims;
use felix_sdk_tools::settings::{Secret, Settings};
use felix_sdk_tools::{date, private_file};
use felix_wire::text;

use super::{Api, Context, Failure, Format, Kind, Outcome, OutputArgs, confirm};

/// Who a token is for.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum AudienceArg {
    Broker,
    #[value(alias = "control-plane")]
    Controlplane,
}

impl From<AudienceArg> for Audience {
    fn from(audience: AudienceArg) -> Audience {
        match audience {
            AudienceArg::Broker => Audience::Broker,
            AudienceArg::Controlplane => Audience::ControlPlane,
        }
    }
}

/// Every action, with the objects that it applies to and what it permits.
pub const RIGHTS: &str = "\
A permission is ACTION:OBJECT. A * matches a whole name and everything below it.

For brokers:
  stream.publish    stream:TENANT/NAMESPACE/STREAM   publish, commit
  stream.read       stream:TENANT/NAMESPACE/STREAM, or stream:TENANT/NAMESPACE/STREAM/KEY, where KEY may end in a star
  stream.subscribe  stream:TENANT/NAMESPACE/STREAM   read, and consume in its groups
  group.consume     group:TENANT/NAMESPACE/STREAM/GROUP   poll and acknowledge records of a group
  group.manage      group:TENANT/NAMESPACE/STREAM/GROUP   create, seek, describe and delete a group
  cache.read        cache:TENANT/NAMESPACE/CACHE, or cache:TENANT/NAMESPACE/CACHE/KEY, where KEY may end in a star
  cache.write       the same
  stream.manage     stream:TENANT/NAMESPACE/STREAM   manage its groups, inspect its shards, trim and purge it
  cache.manage      cache:TENANT/NAMESPACE/CACHE     inspect its shards

For the control plane (--audience controlplane):
  stream.manage     stream:TENANT/NAMESPACE/STREAM   list, create, change and delete streams
  cache.manage      cache:TENANT/NAMESPACE/CACHE     list, create and delete caches
  ns.manage         namespace:TENANT/NAMESPACE       namespaces, and everything in them
  tenant.manage     tenant:TENANT                    everything in the tenant; cluster:* for tenants themselves
  node.view         cluster:*                        brokers and who serves which shard
  node.manage       cluster:*, or node:NODE          drain and remove brokers; be that broker
  rbac.view, rbac.policy.manage, rbac.assignment.manage   any object   the rules on what it contains
  token.delegate    tenant:TENANT                    act for users, as a gateway";

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// Create and print a token; for one that renews itself, see `felix key create`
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
    /// Exchange an identity provider's token, and print the Felix token
    Exchange {
        /// File with the OIDC token, or - for standard input (the default)
        file: Option<PathBuf>,
        /// Keep only this permission; repeatable
        #[arg(long, value_name = "ACTION:OBJECT", value_parser = permission)]
        permission: Option<Vec<String>>,
        /// Server that will accept the token
        #[arg(long, value_enum, default_value = "broker")]
        audience: AudienceArg,
        /// Save the refresh token here, for --credential-file
        #[arg(long, value_name = "FILE")]
        save: Option<PathBuf>,
        /// Let the gateway with this control-plane token delegate the new token
        #[arg(long, value_name = "FILE")]
        actor_token_file: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print a current token of your context or --credential-file, for other tools
    Refresh {
        /// Server that will accept the token
        #[arg(long, value_enum, default_value = "broker")]
        audience: AudienceArg,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// As a gateway, print a token for acting on behalf of a user
    Delegate {
        /// File with the user's broker token, or - for standard input (the default)
        file: Option<PathBuf>,
        /// Keep only this permission; repeatable
        #[arg(long, value_name = "ACTION:OBJECT", value_parser = permission)]
        permission: Option<Vec<String>>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Void all tokens, refresh tokens and keys of a principal, on open connections too
    Revoke {
        /// The `sub` claim of its tokens
        principal: String,
        /// Succeed even if it has no key or refresh token, as when it only got tokens from `felix token create`
        #[arg(long)]
        allow_unknown: bool,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Issue a client certificate, for brokers that bind tokens to certificates
    Certificate(certificate::CertificateArgs),
    /// Show a token's claims without verifying them
    Info {
        /// Token file, or - for standard input (the default)
        file: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl Verb {
    /// # Errors `Usage` for a malformed token, or the control plane's error.
    pub fn run(self, context: &Context) -> Outcome {
        let settings = &context.settings;
        match self {
            Verb::Create { permission, ttl, audience, principal, .. } => {
                let request = DevTokenRequest {
                    principal,
                    permissions: permission,
                    ttl_seconds: Some(ttl.as_secs()),
                    audience: audience.into(),
                };
                let response = match settings.bootstrap()? {
                    Some((url, secret)) => {
                        mint(&Api::bootstrap(url, secret.clone())?, settings.tenant()?, &request)?
                    }
                    None => {
                        Api::of(settings)?
                            .post(&["v1", "tenants", settings.tenant()?, "tokens"], &request)?
                            .document
                    }
                };
                show(context, &response, &response.felix_token)
            }
            Verb::Exchange { file, permission: permissions, audience, save, actor_token_file, .. } => {
                let actor_token = actor_token_file.map(|file| read(Some(&file))).transpose()?;
                let request = ExchangeRequest {
                    permissions,
                    audience: audience.into(),
                    actor_token,
                    ..ExchangeRequest::default()
                };
                let issued = exchange(settings, &Secret::Text(read(file.as_deref())?), &request)?;
                save.iter().try_for_each(|file| private_file::save(file, &issued.refresh_token))?;
                show(context, &issued, &issued.felix_token)
            }
            Verb::Refresh { audience, .. } => {
                let secret = match audience {
                    AudienceArg::Broker => settings.token()?,
                    AudienceArg::Controlplane => settings
                        .controlplane_token()
                        .ok_or_else(|| Failure::usage("pass --credential-file"))?,
                };
                let token = secret.read()?;
                show(context, &serde_json::json!({"felix_token": token}), &token)
            }
            Verb::Delegate { file, permission: permissions, .. } => {
                let (grant_type, subject_token) = (TOKEN_EXCHANGE_GRANT.to_owned(), read(file.as_deref())?);
                let request =
                    DelegateRequest { grant_type, subject_token, subject_token_type: None, permissions };
                let path = ["v1", "tenants", settings.tenant()?, "token", "delegate"];
                let delegated: DelegatedToken = Api::of(settings)?.post(&path, &request)?.document;
                show(context, &delegated, &delegated.access_token)
            }
            Verb::Revoke { principal, allow_unknown, yes, .. } => {
                confirm(&format!("void every credential of `{principal}`"), yes)?;
                context.format.one(&revoke(settings, &principal, allow_unknown)?)
            }
            Verb::Certificate(args) => args.run(settings),
            Verb::Info { file, .. } => {
                let claims =
                    claims(&read(file.as_deref())?).ok_or_else(|| Failure::usage("this is not a token"))?;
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
/// # Errors The control plane's error.
pub fn mint(api: &Api, tenant: &str, request: &DevTokenRequest) -> Outcome<DevTokenAnswer> {
    let path = ["internal", "bootstrap", "tenants", tenant, "dev-token"];
    api.post(&path, request).map(|response| response.document)
}

/// Exchanges an identity provider's token.
///
/// # Errors The control plane's error.
pub fn exchange(settings: &Settings, id_token: &Secret, request: &ExchangeRequest) -> Outcome<IssuedToken> {
    let api = Api::of_bearer(settings, id_token.clone())?;
    Ok(api.post(&["v1", "tenants", settings.tenant()?, "token", "exchange"], request)?.document)
}

/// Reads a token from a file or standard input.
///
/// # Errors
/// `Usage` when that holds anything else.
pub fn read(file: Option<&Path>) -> Outcome<String> {
    let text = match file.filter(|path| path.as_os_str() != "-") {
        Some(path) => text::read_text(path).map_err(|error| format!("{}: {error}", path.display())),
        None => text::read_text_from(io::stdin()).map_err(|error| format!("standard input: {error}")),
    };
    text.and_then(|text| Ok(one_token(&text)?.to_owned())).map_err(Failure::usage)
}

/// The control plane keeps no list of the tokens that it has signed, so it voids them for any name.
fn revoke(settings: &Settings, principal: &str, allow_unknown: bool) -> Outcome<Revoked> {
    let path = ["v1", "tenants", settings.tenant()?, "refresh-tokens", "revoke"];
    let request = RevokeRequest { principal_id: principal.to_owned() };
    let revoked: Revoked = Api::of(settings)?.post(&path, &request)?.document;
    if revoked.revoked == 0 && !allow_unknown {
        let message = format!(
            "`{principal}` has no key or refresh token; check its spelling with `felix key ls`. Any tokens with exactly \
             this name are void now; if you expect only those, pass --allow-unknown"
        );
        return Err(Failure::new(Kind::NotFound, message));
    }
    Ok(revoked)
}

fn show(context: &Context, response: &impl serde::Serialize, token: &str) -> Outcome {
    let seconds = claims(token).map_or(0, |claims| claims.exp.saturating_sub(date::now_s()));
    context.format.secret(response, token, &format!("valid for {seconds} s"))
}

pub fn permission(text: &str) -> Result<String, String> {
    Permission::parse(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

/// The claims, with human-readable dates.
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
    use felix_control::Action;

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
