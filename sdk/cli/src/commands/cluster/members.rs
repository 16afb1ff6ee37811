//! The control plane's instances, join tokens and certificate authorities.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use felix_control::{Authorities, Invite, InviteRequest, MemberRemoval, MemberView};
use felix_process::input::{self, show_seconds};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, confirm, or_dash, remark};
use felix_sdk_tools::private_file;
use felix_wire::text;
use ureq::http::Method;

#[derive(Clone, Debug, Args)]
pub struct InviteArgs {
    /// How long the token can be used to join
    #[arg(long, default_value = "1h", value_name = "TIME", value_parser = input::seconds)]
    ttl: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

impl InviteArgs {
    /// Invites a broker, or a control-plane instance if there is no `node_id`.
    pub fn run(&self, api: &Api, node_id: Option<String>) -> Outcome {
        let program = if node_id.is_some() { "felix-broker" } else { "felix-ctrl" };
        let usage = format!("pass it to {program} with --join-token-file");
        self.send(api, InviteRequest { node_id, ..InviteRequest::default() }, &usage)
    }

    /// Prints the token, and what to do with it.
    pub fn send(&self, api: &Api, request: InviteRequest, usage: &str) -> Outcome {
        let request = InviteRequest { ttl_seconds: Some(self.ttl.as_secs()), ..request };
        let invite: Invite = api.post(&["v1", "cluster", "invites"], &request)?.document;
        let hint = format!("works once, within {}; {usage}", show_seconds(invite.expires_in));
        self.output.output.secret(&invite, &invite.join_token, &hint)
    }
}

#[derive(Clone, Debug, Subcommand)]
pub enum MemberVerb {
    /// Give a Raft member's vote to an instance that has joined as a learner
    Replace {
        /// Member to remove, as shown by `felix cluster members`
        old: String,
        /// Learner that takes its place
        new: String,
    },
    /// Remove an instance
    Rm {
        /// Member to remove, as shown by `felix cluster members`
        id: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl MemberVerb {
    pub fn run(self, api: &Api) -> Outcome {
        let (id, replacement) = match self {
            MemberVerb::Replace { old, new } => (old, Some(new)),
            MemberVerb::Rm { id, yes } => {
                confirm(&format!("remove member {id}"), yes).map(|()| (id, None))?
            }
        };
        api.change(&Method::DELETE, &["v1", "cluster", "members", &id], &MemberRemoval { replacement })?;
        remark(&format!("removed {id}; stop it if it is still running"));
        Ok(())
    }
}

pub fn list(format: Format, api: &Api) -> Outcome {
    let members: Vec<MemberView> = api.list(&["v1", "cluster", "members"], "")?;
    format.rows(&members, &["MEMBER", "ADDRESS", "ROLE", "STATE", "LAG"], |member| {
        let state = if member.reachable { "up" } else { "down" };
        let lag = or_dash(member.lag);
        vec![member.id.clone(), member.instance.url.clone(), member.role.clone(), state.to_owned(), lag]
    })
}

#[derive(Clone, Debug, Subcommand)]
pub enum CaVerb {
    /// Write the CA certificates that clients need: ca.pem for brokers, controlplane-ca.pem and client-ca.pem
    Export {
        /// Directory to write them to
        dir: PathBuf,
    },
    /// Take the next of three steps: trust new CAs, sign with them, drop the old ones
    Rotate {
        /// Do not wait for brokers and instances that are down; they must then join again
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl CaVerb {
    /// `trusted` is this client's CA file for the control plane.
    pub fn run(self, api: &Api, trusted: Option<&Path>) -> Outcome {
        match self {
            CaVerb::Export { dir } => {
                let files = export_authorities(&api.get(&["v1", "cluster", "ca"])?, &dir)?;
                files.iter().for_each(|file| remark(&format!("wrote {}", file.display())));
                Ok(())
            }
            CaVerb::Rotate { force, output } => {
                trusted.map_or(Ok(()), |file| check_not_locked_out(api, file))?;
                let now: Authorities =
                    api.write(&Method::POST, &["v1", "cluster", "ca", "rotate"], &format!("force={force}"))?;
                remark(match now.state.as_str() {
                    "staged" => {
                        "step 1 of 3: give every client, including this one, the files from `felix cluster ca export`; then rotate again"
                    }
                    "activated" => "step 2 of 3: reissue any client certificates; then rotate again",
                    _ => "step 3 of 3: the old CAs are gone; export again so that clients stop trusting them",
                });
                output.output.one(&serde_json::json!({"state": now.state, "version": now.version}))
            }
        }
    }
}

/// Refuses to activate a staged CA if `file` has the current one but lacks the new one.
fn check_not_locked_out(api: &Api, file: &Path) -> Outcome {
    let (all, trusted): (Authorities, _) =
        (api.get(&["v1", "cluster", "ca"])?, text::read_text(file).unwrap_or_default());
    let known =
        all.controlplane.split_inclusive("-----END CERTIFICATE-----").map(|ca| trusted.contains(ca.trim()));
    if all.state == "staged" && known.take(2).eq([true, false]) {
        return Err(Failure::usage(format!(
            "{} lacks the new CA, so this step would lock you out; run `felix cluster ca export` first",
            file.display()
        )));
    }
    Ok(())
}

/// Writes the CAs of brokers, the control plane and clients, which anybody may read.
pub fn export_authorities(all: &Authorities, dir: &Path) -> Outcome<[PathBuf; 3]> {
    let files = ["ca.pem", "controlplane-ca.pem", "client-ca.pem"].map(|name| dir.join(name));
    let failed = |error: std::io::Error| Failure::other(format!("{}: {error}", dir.display()));
    std::fs::create_dir_all(dir).map_err(failed)?;
    for (file, pem) in files.iter().zip([&all.brokers, &all.controlplane, &all.clients]) {
        private_file::save(file, pem)?;
        #[cfg(unix)]
        std::fs::set_permissions(file, std::os::unix::fs::PermissionsExt::from_mode(0o644))
            .map_err(failed)?;
    }
    Ok(files)
}
