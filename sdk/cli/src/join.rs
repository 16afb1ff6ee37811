//! `felix join`: adding a machine to a cluster.
//! Invariants: the invitation is spent only after every check has passed, and nothing is written before that.
//! Not here: the checks of ports (`join::ports`), the files (`machine`).

pub(super) mod ports;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use clap::Args;
use felix_control::{JoinToken, MachineAdmission, MachineCheck, MachineRequest, RandomId};
use felix_process::input::show_seconds;
use felix_sdk_client::internal::{Http, NoResponse};
use felix_sdk_tools::api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, print_line, remark};
use felix_sdk_tools::saved::Saved;
use felix_sdk_tools::settings::TargetArgs;
use felix_wire::text::{host_port, read_text};
use rustls::CertificateError;
use serde::de::DeserializeOwned;
use serde_json::json;
use ureq::http::Method;

use super::commands::token;
use super::context;
use super::machine::{DEFAULT_NAME, Host, Machine, MachineArgs, STORE_ID_FILE, config};

/// Tokens allow for clocks that are this far apart.
const SKEW_TOLERATED: Duration = Duration::from_secs(5);
const SKEW_MAX: Duration = Duration::from_secs(30);
/// A request whose response is lost can be repeated.
const ATTEMPTS: u32 = 3;
const STORE_ID_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Args)]
#[command(
    after_help = "--token-file names the token from `felix invite`, or - for standard input. In Kubernetes it names the \
                        pod's token instead, with the peer URLs in --controlplane-url and --controlplane-ca-file."
)]
pub struct JoinArgs {
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl JoinArgs {
    pub fn run(self, flags: &TargetArgs) -> Outcome {
        let JoinToken { secret, peer_urls, ca, .. } = read_invitation(flags)?;
        let cluster = Http::trusting(peer_urls.clone(), &ca).ok_or_else(not_an_invitation)?;
        let name = flags.context.as_deref().unwrap_or(DEFAULT_NAME);
        let context_file = context::path_for(name)?;
        let has_context = is_context_of(&context_file, &ca);
        if context_file.exists() && !has_context && !was_written_for(&context_file, &self.machine.dir) {
            return Err(context::exists(name));
        }
        let source = ports::source_towards(&peer_urls)?;
        // A route over loopback leads to an instance on this machine, whose name other machines know.
        let shared_name = peer_urls
            .first()
            .filter(|_| source.is_loopback())
            .and_then(|url| Some(host_port(url.trim_start_matches("https://"), None).ok()?.0.to_owned()));
        let host = Host::parse(&self.machine.host.clone().or(shared_name).unwrap_or(source.to_string()))?;
        if host.is_local() && !source.is_loopback() {
            return Err(Failure::usage(
                "the cluster is on other machines, so --host must not be a loopback address",
            ));
        }
        let mut machine = Machine::prepare(&self.machine, host)?;
        machine.offload_dir().map_or(Ok(()), check_shared)?;
        let listeners = ports::Listeners::open(&machine);
        let mut broker_peer_addr = machine.host.bind(self.machine.broker_port + 1);
        if broker_peer_addr.ip().is_unspecified() {
            broker_peer_addr.set_ip(source);
        }
        let request = MachineRequest {
            secret,
            attempt: RandomId(rand::random()),
            instance: machine.instance(),
            broker_peer_addr,
        };
        let sent_at = now();
        let check: MachineCheck = send(&cluster, "/v1/join/check", &request)?;
        check_clock(Duration::from_millis(check.now_millis), sent_at)?;
        listeners.verify(&check, &request)?;
        let stores = machine.inherit(&check)?;
        stores
            .iter()
            .map(Path::new)
            .chain(machine.offload_dir())
            .try_for_each(|dir| machine.check_store(dir))?;
        machine.inherit_metrics(&check, source);
        machine.inherit_backups(&check, name);
        let admission: MachineAdmission = send(&cluster, "/v1/join/machine", &request)?;
        let written = machine.or_undo(|| {
            let saved = self.write(&machine, &admission)?;
            // Only a machine with an instance has a key.
            if saved.credential_file.is_some() && !has_context {
                saved.learned(&context_file).update(|addresses| *addresses = admission.addresses.clone());
                saved.write(&context_file).and_then(|()| context::make_current(name))?;
            }
            Ok(())
        });
        written
            .map_err(|failure| Failure::other(format!("{failure}; fix that, and join with a new token")))?;
        self.report(&machine, &admission)
    }

    /// Returns the machine's context.
    fn write(&self, machine: &Machine<'_>, admission: &MachineAdmission) -> Outcome<Saved> {
        let admin_key = admission.instance.as_ref().map(|instance| &*instance.admin_key);
        let mut saved = machine.save_client_files(&admission.authorities, &admission.tenant, admin_key)?;
        match &admission.broker_token {
            Some(token) => _ = machine.save_broker(token, self.machine.fsync, admission.zone.as_deref())?,
            None => saved.brokers = None,
        }
        if let Some(instance) = &admission.instance {
            let store_key =
                instance.store_key.as_ref().map(|key| machine.save("store.key", key)).transpose()?;
            let token = machine.save("ctrl.token", &instance.join_token)?;
            let oidc_ca =
                instance.oidc_ca.as_ref().map(|pem| machine.save("oidc-ca.pem", pem)).transpose()?;
            let own_settings = config([
                ("join_token_file", json!(token)),
                ("store_key_file", json!(store_key)),
                ("oidc_ca", json!(oidc_ca)),
                ("oidc_proxy", json!(instance.oidc_proxy)),
            ]);
            machine.save_ctrl(instance.settings.clone().into_iter().chain(own_settings).collect())?;
        }
        Ok(saved)
    }

    fn report(&self, machine: &Machine<'_>, admission: &MachineAdmission) -> Outcome {
        let MachineAdmission { name, cluster_id, instance, broker_token, .. } = admission;
        let (servers, role): (&[&str], _) = match (instance, broker_token) {
            (Some(_), Some(_)) => (&["ctrl", "broker"], "a control-plane instance and a broker"),
            (Some(_), None) => (&["ctrl"], "a control-plane instance"),
            (None, _) => (&["broker"], "a broker"),
        };
        let next = machine.start(servers)?;
        match self.output.output {
            Format::Json => Format::Json.one(
                &json!({"cluster_id": cluster_id, "name": name, "dir": machine.dir, "servers": servers}),
            ),
            Format::Table => print_line(
                format!("{name} has joined cluster {cluster_id}, and runs {role}. {next}").trim_end(),
            ),
        }
    }
}

fn read_invitation(flags: &TargetArgs) -> Outcome<JoinToken> {
    let text = match (&flags.token, &flags.token_file) {
        (Some(text), _) => text.trim().to_owned(),
        (_, Some(file)) => token::read(Some(file))?,
        _ => return Err(Failure::usage("pass the token from `felix invite NAME` with --token-file")),
    };
    if let Some((urls, ca_file)) = flags.controlplane_url.as_ref().zip(flags.controlplane_ca_file.as_ref()) {
        let ca =
            read_text(ca_file).map_err(|error| Failure::usage(format!("{}: {error}", ca_file.display())))?;
        let secret = JoinToken::decode(&text).map_or(text, |token| token.secret);
        return Ok(JoinToken {
            node_id: None,
            secret,
            peer_urls: urls.split(',').map(str::to_owned).collect(),
            ca,
        });
    }
    JoinToken::decode(&text).filter(|token| token.node_id.is_some()).ok_or_else(not_an_invitation)
}

fn not_an_invitation() -> Failure {
    Failure::usage(
        "the token is incomplete, or is not from `felix invite NAME`; copy all of that command's output",
    )
}

/// Whether the context exists, and trusts one of these CAs.
pub fn is_context_of(path: &Path, ca: &str) -> bool {
    let file: Option<PathBuf> = Saved::read(path).ok().flatten().and_then(|saved| saved.controlplane_ca_file);
    let trusted = file.and_then(|file| read_text(file).ok()).unwrap_or_default();
    ca.trim()
        .split_inclusive("-----END CERTIFICATE-----")
        .any(|certificate| trusted.contains(certificate.trim()))
}

/// Whether the context belongs to an earlier setup in this directory, which has since been emptied.
fn was_written_for(path: &Path, dir: &Path) -> bool {
    let file = Saved::read(path).ok().flatten().and_then(|saved| saved.controlplane_ca_file);
    file.is_some_and(|file| !file.exists() && file.parent() == std::path::absolute(dir).ok().as_deref())
}

fn send<T: DeserializeOwned>(cluster: &Http, target: &str, request: &MachineRequest) -> Outcome<T> {
    let body = json!(request).to_string();
    let mut attempts = 1..=ATTEMPTS;
    let response = loop {
        let is_last = attempts.next() == Some(ATTEMPTS);
        match cluster.send(&Method::POST, target, None, Some(body.as_bytes())) {
            Ok(response) if is_last || !response.is_unavailable() => break response,
            Err(failure) if is_last || failure.was_never_sent() => return Err(unreachable(&failure)),
            _ => {}
        }
    };
    match response.error() {
        error if !response.is_success() => {
            Err(api::refused(&Method::GET, response.status, error, &response.body))
        }
        _ => serde_json::from_slice(&response.body)
            .map_err(|error| Failure::other(format!("{}: {error}", cluster.url()))),
    }
}

fn unreachable(failure: &NoResponse) -> Failure {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let url = &failure.url;
    match failure.tls_error() {
        Some(rustls::Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. })) => {
            wrong_clock("hours or more behind")
        }
        Some(rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. })) => {
            wrong_clock("days or more ahead of")
        }
        Some(error) => Failure::new(
            Kind::Refused,
            format!("the server at {url} does not belong to the cluster that issued the token ({error})"),
        ),
        None => Failure::new(
            Kind::Unreachable,
            format!(
                "cannot reach the control plane's peer port at {url}: {}; check that felix-ctrl runs there, that a \
                 firewall admits this TCP port, and that `felix init` was given --host",
                failure.error
            ),
        ),
    }
}

/// A broker with a mistyped or unmounted store would lead shards whose history it cannot read.
fn check_shared(offload_dir: &Path) -> Outcome {
    // An error proves nothing: the directory may be readable only by the broker's user.
    let is_missing = |path: &Path| path.try_exists().is_ok_and(|exists| !exists);
    let (id_file, began) = (offload_dir.join(STORE_ID_FILE), Instant::now());
    while is_missing(&id_file) && began.elapsed() < STORE_ID_WAIT {
        std::thread::sleep(STORE_ID_WAIT / 100);
    }
    let path = offload_dir.display();
    if is_missing(offload_dir) {
        return Err(Failure::usage(format!(
            "offload_dir {path} does not exist; correct the path, mount the directory that the brokers share, or \
             create it if no broker uses it yet"
        )));
    }
    if is_missing(&id_file) {
        remark(&format!(
            "warning: offload_dir {path} has no {STORE_ID_FILE}; if other brokers already use it, check that it is mounted"
        ));
    }
    Ok(())
}

/// The control plane read its clock at some time after `sent_at`.
fn check_clock(theirs: Duration, sent_at: Duration) -> Outcome {
    let (skew, way) = match theirs.checked_sub(now()) {
        Some(skew) => (skew, "behind"),
        None => (sent_at.saturating_sub(theirs), "ahead of"),
    };
    let failure = wrong_clock(&format!("{} {way}", show_seconds(skew.as_secs())));
    match skew {
        skew if skew > SKEW_MAX => return Err(failure),
        skew if skew > SKEW_TOLERATED => remark(&format!("warning: {failure}")),
        _ => {}
    }
    Ok(())
}

fn wrong_clock(difference: &str) -> Failure {
    let advice = "tokens and certificates depend on it, so synchronize the clocks, for example with NTP";
    Failure::new(Kind::Refused, format!("this machine's clock is {difference} the control plane's; {advice}"))
}

fn now() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
