//! `felix renumber`: moves a machine's servers and its context to a new address.
//! Invariants: a Raft member's data is deleted only after a serving cluster has invited it again; the broker's data is
//! never touched; after a failure, the same command can be repeated.
//! Not here: the settings that are addresses (`machine::addresses`).

use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use felix_control::{Invite, InviteRequest, JoinToken, MemberRemoval, MemberView};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, print_line, remark};
use felix_sdk_tools::saved::Saved;
use felix_sdk_tools::settings::{Settings, TargetArgs};
use felix_wire::text::{host_port, read_text};
use serde_json::json;
use ureq::http::Method;

use super::addresses::ServerFile;
use super::{DEFAULT_NAME, Host, Machine, MachineArgs, absolute};
use crate::commands::token;
use crate::dev::{find_program, forget_settings};
use crate::{context, join};

/// Enough for the other instances to elect a leader, or for this one to start and join.
const PATIENCE: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Args)]
#[command(after_help = "Run it on the machine, once that has the new address. It restarts the servers.\n\n\
    If most of the control plane's machines have moved, run it with --stop on all of them, and with --recover on the one \
    with the newest entry. Then run it on the others with that machine's --controlplane-url. A machine with only a broker \
    then needs --token-file, with a token from `felix node invite`.")]
pub struct RenumberArgs {
    /// The directory that `felix init` or `felix join` set up, such as /etc/felix
    dir: PathBuf,
    /// The machine's previous address or name
    #[arg(value_parser = host)]
    old: Host,
    /// Its new address or name
    #[arg(value_parser = host)]
    new: Host,
    /// Only stop the servers, and print the last Raft entry of this machine's instance
    #[arg(long)]
    stop: bool,
    /// Restart the control plane from this machine's instance alone, because its group has lost its majority
    #[arg(long, conflicts_with = "stop")]
    recover: bool,
    #[command(flatten)]
    output: OutputArgs,
}

fn host(text: &str) -> Result<Host, &'static str> {
    Host::parse(text).map_err(|_| "expected a DNS name or an IP address, without a port")
}

impl RenumberArgs {
    pub fn run(self, flags: &TargetArgs) -> Outcome {
        let token = flags.token_file.as_deref().map(|file| token::read(Some(file))).transpose()?;
        let mut files = self.read_files(token.is_some())?;
        let args = MachineArgs { dir: self.dir.clone(), start: true, ..MachineArgs::default() };
        let machine = Machine::open(&args, self.new.clone(), &files[0])?;
        let instance = files.iter().find(|file| file.server == "ctrl");
        let admin = instance.map(|_| Admin::read(flags, &machine.dir)).transpose()?;
        if self.recover && !instance.is_some_and(is_raft_member) {
            return Err(Failure::usage("this machine has no Raft member, so leave out --recover"));
        }
        if let Some(admin) = admin.as_ref().filter(|_| self.recover) {
            check_no_majority(&admin.api(flags.controlplane_url.as_deref())?)?;
        }
        let broker = files.iter().find(|file| file.server == "broker");
        let enrolled = broker.map(|file| Enrolled::read(file, token.as_deref())).transpose()?.flatten();
        let servers = Vec::from_iter(files.iter().map(|file| file.server));
        machine.stop(&servers)?;
        files.iter().try_for_each(ServerFile::check_stopped)?;
        if self.stop {
            let entry = instance.map(|file| machine.recover(file, false)).transpose()?.flatten();
            let text = entry.as_deref().unwrap_or("This machine has no Raft member.");
            return self.report(&json!({"servers": servers, "last_entry": entry}), text);
        }
        let stopped = |failure: Failure| failure.while_doing("the machine is not renumbered yet");
        if let Some(admin) = admin {
            let api = self.move_instance(&machine, &mut files[0], admin, flags).map_err(stopped)?;
            if let Some(Enrolled { node_id, token_file }) = enrolled.as_ref().filter(|_| token.is_none()) {
                let token = patiently(|| invite_broker(&api, node_id, &files[0])).map_err(stopped)?;
                machine.save(token_file, &token)?;
            }
        }
        if let Some((enrolled, token)) = enrolled.zip(token) {
            machine.save(&enrolled.token_file, &token)?;
        }
        if let Some(file) = files.iter().find(|file| file.server == "broker") {
            machine.save("broker.toml", &file.text())?;
            machine.start(&["broker"])?;
        }
        machine.restart_backups()?;
        let next = if self.recover {
            "Renumber the other machines, then run `felix cluster recovery confirm`."
        } else {
            ""
        };
        let text = format!("This machine's servers now run at {}. {next}", self.new.0);
        self.report(&json!({"servers": servers, "host": self.new.0}), text.trim_end())
    }

    /// Returns the servers' files with the new address, `ctrl.toml` first. Nothing is written.
    fn read_files(&self, has_token: bool) -> Outcome<Vec<ServerFile>> {
        let dir = self.dir.display();
        let [ctrl, broker] = ["ctrl", "broker"].map(|server| ServerFile::read(&self.dir, server));
        let mut files = Vec::from_iter(ctrl?.into_iter().chain(broker?));
        let is_named = files.iter().any(|file| file.names(&self.old) || file.names(&self.new));
        match files.first().map(|file| file.server) {
            None => return Err(Failure::usage(format!("{dir} has neither ctrl.toml nor broker.toml"))),
            Some(first) if !is_named && (first == "ctrl" || !has_token) => {
                return Err(Failure::usage(format!(
                    "no setting in {dir} names {}; check that address. A server that has a DNS name or no configured \
                     address needs no renumbering",
                    self.old.0
                )));
            }
            Some(_) if is_named && !files.iter().any(|file| file.names(&self.old)) => {
                remark(&format!("no setting names {}; they already name {}", self.old.0, self.new.0));
            }
            Some(_) => {}
        }
        let listener = TcpListener::bind(self.new.bind(0)).ok();
        let address = |listener: &TcpListener| Some(self.new.address(listener.local_addr().ok()?.port()));
        if !listener.is_some_and(|own| address(&own).is_some_and(|to| join::ports::leads_to(&to, &own))) {
            return Err(Failure::usage(format!(
                "this machine cannot reach itself at {}; give it that address first",
                self.new.0
            )));
        }
        files.iter_mut().try_for_each(|file| file.renumber(&self.old, &self.new))?;
        Ok(files)
    }

    /// Starts the instance at the new address, and returns its API.
    fn move_instance(
        &self,
        machine: &Machine<'_>,
        file: &mut ServerFile,
        mut admin: Admin,
        flags: &TargetArgs,
    ) -> Outcome<Api> {
        if self.recover {
            machine.recover(file, true)?.iter().for_each(|line| remark(line));
            file.set("join_token_file", None);
            file.set("storage_backend", Some("raft"));
        } else if is_raft_member(file) {
            rejoin(machine, file, &admin.api(flags.controlplane_url.as_deref())?)?;
        }
        machine.save("ctrl.toml", &file.text())?;
        admin.renumber(&self.old, &self.new)?;
        machine.start(&["ctrl"])?;
        let api = admin.api(None)?;
        patiently(|| check_joined(&api, &own_peer_url(file)))?;
        // PostgreSQL knows an instance by its address, and would list the old one as lost.
        if file.get("data_dir").is_none() && self.old.0 != self.new.0 {
            let old_url = peer_url(file, &self.old);
            patiently(|| remove(&api, |member| member.instance.peer_url == old_url))?;
        }
        Ok(api)
    }

    fn report(&self, document: &serde_json::Value, text: &str) -> Outcome {
        match self.output.output {
            Format::Json => Format::Json.one(document),
            Format::Table => print_line(text),
        }
    }
}

impl<'a> Machine<'a> {
    /// A machine that is already set up.
    fn open(args: &'a MachineArgs, host: Host, file: &ServerFile) -> Outcome<Machine<'a>> {
        let dir = PathBuf::from(absolute(&args.dir)?);
        let metadata = file.path.metadata().map_err(|error| failed(&file.path, &error))?;
        // A file that an editor has replaced may belong to root, but the data belongs to the servers' user.
        let data = file.get("data_dir").map(Path::new);
        let metadata = data.and_then(|data| data.metadata().ok()).unwrap_or(metadata);
        let owner = (rustix::process::geteuid().is_root() && metadata.uid() != 0)
            .then(|| (metadata.uid(), metadata.gid()));
        let data_dir = data.and_then(Path::parent).unwrap_or(&dir).to_owned();
        Ok(Machine { data_dir, owner, ..Machine::new(args, host, dir) })
    }

    /// Runs `felix-ctrl recover` and returns its first line, unless the instance has no Raft log.
    fn recover(&self, file: &ServerFile, alone: bool) -> Outcome<Option<String>> {
        if !has_raft_files(file) {
            return Ok(None);
        }
        let program = find_program("felix-ctrl")?;
        let mut command = Command::new(&program);
        forget_settings(
            command.arg("--config").arg(&file.path).arg("recover").args(alone.then_some("--alone")),
        );
        if let Some((user, group)) = self.owner {
            command.uid(user).gid(group);
        }
        let output = command.output().map_err(|error| failed(&program, &error))?;
        let error = String::from_utf8_lossy(&output.stderr);
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).lines().next().map(str::to_owned)),
            false if !alone && error.contains("never received the catalog") => Ok(None),
            false => Err(Failure::other(error.trim())),
        }
    }
}

/// A second control plane would give the brokers conflicting orders.
fn check_no_majority(cluster: &Api) -> Outcome {
    match members(cluster) {
        Ok(_) => Err(Failure::usage("the control plane still has a majority, so leave out --recover")),
        Err(failure) if failure.kind == Kind::Unreachable => Ok(()),
        Err(failure) => Err(failure.while_doing("cannot tell whether the control plane has a majority")),
    }
}

fn has_raft_files(file: &ServerFile) -> bool {
    file.get("data_dir")
        .is_some_and(|dir| ["raft", "store/raft"].iter().any(|at| Path::new(dir).join(at).is_dir()))
}

fn is_raft_member(file: &ServerFile) -> bool {
    has_raft_files(file)
        || file.get("join_token_file").is_some()
        || file.get("storage_backend") == Some("raft")
}

/// Raft knows a member by its address, so the member leaves the group and joins as a new one.
fn rejoin(machine: &Machine<'_>, file: &mut ServerFile, cluster: &Api) -> Outcome {
    let data_dir = PathBuf::from(file.get("data_dir").unwrap_or_default());
    if !data_dir.is_absolute() || machine.dir.starts_with(&data_dir) || data_dir.join("broker").exists() {
        return Err(Failure::usage("data_dir in ctrl.toml must be an absolute path that holds nothing else"));
    }
    let entry = machine.recover(file, false)?.unwrap_or_default();
    let is_own = |member: &MemberView| entry.starts_with(&format!("Member {}:", member.id));
    let all = patiently(|| members(cluster)).map_err(|failure| Failure {
        message: format!("{failure}. If most instances have moved, see --recover in `felix help renumber`"),
        ..failure
    })?;
    if all.iter().any(|member| is_own(member) && member.instance.peer_url == own_peer_url(file)) {
        return Ok(());
    }
    // An earlier attempt may have added a learner that the group could not reach.
    let is_leftover =
        |member: &MemberView| member.role == "learner" && member.instance.peer_url == own_peer_url(file);
    patiently(|| remove(cluster, |member| is_own(member) || is_leftover(member)))?;
    let token = machine.save("ctrl.token", &patiently(|| invite(cluster, None))?)?;
    file.set("join_token_file", token.to_str());
    let delete = |entry: std::fs::DirEntry| match entry.file_type()?.is_dir() {
        true => std::fs::remove_dir_all(entry.path()),
        false => std::fs::remove_file(entry.path()),
    };
    // The directory itself may be a mount point.
    data_dir
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .try_for_each(delete)
        .map_err(|error| failed(&data_dir, &error))
}

fn peer_url(file: &ServerFile, host: &Host) -> String {
    let port = file.get("peer_bind").and_then(|bind| host_port(bind, None).ok()).map_or(0, |(_, port)| port);
    format!("https://{}", host.address(port))
}

fn own_peer_url(file: &ServerFile) -> String {
    let bound = || Some(host_port(file.get("peer_bind")?, None).ok()?.0);
    peer_url(file, &Host(file.get("advertise_host").or_else(bound).unwrap_or_default().to_owned()))
}

fn members(api: &Api) -> Outcome<Vec<MemberView>> {
    api.list(&["v1", "cluster", "members"], "")
}

fn check_joined(api: &Api, url: &str) -> Outcome {
    match members(api)?.iter().any(|member| member.instance.peer_url == url && member.reachable) {
        true => Ok(()),
        false => Err(Failure::new(
            Kind::Unreachable,
            format!(
                "the control plane cannot reach this machine at {url}; admit that TCP port in the firewall"
            ),
        )),
    }
}

fn remove(api: &Api, is_old: impl Fn(&MemberView) -> bool) -> Outcome {
    members(api)?.into_iter().filter(is_old).try_for_each(|old| {
        api.change(
            &Method::DELETE,
            &["v1", "cluster", "members", &old.id],
            &MemberRemoval { replacement: None },
        )
    })
}

fn invite(api: &Api, node_id: Option<&str>) -> Outcome<String> {
    let request = InviteRequest { node_id: node_id.map(str::to_owned), ..InviteRequest::default() };
    Ok(api.post::<Invite>(&["v1", "cluster", "invites"], &request)?.document.join_token)
}

/// A broker looks for the control plane at the addresses in its token, so the token must have the new one.
fn invite_broker(api: &Api, node_id: &str, instance: &ServerFile) -> Outcome<String> {
    let (token, url) = (invite(api, Some(node_id))?, own_peer_url(instance));
    match JoinToken::decode(&token).is_some_and(|token| token.peer_urls.contains(&url)) {
        true => Ok(token),
        false => Err(Failure::other(format!("the control plane does not announce {url} to its brokers"))),
    }
}

fn patiently<T>(mut attempt: impl FnMut() -> Outcome<T>) -> Outcome<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(failure) if failure.kind != Kind::Usage && began.elapsed() < PATIENCE => {
                std::thread::sleep(RETRY_PAUSE)
            }
            outcome => return outcome,
        }
    }
}

fn failed(path: &Path, error: &std::io::Error) -> Failure {
    Failure::other(format!("{}: {error}", path.display()))
}

/// A broker that joined with a token.
struct Enrolled {
    node_id: String,
    token_file: String,
}

impl Enrolled {
    /// Also checks that `new_token` is for the same broker.
    fn read(file: &ServerFile, new_token: Option<&str>) -> Outcome<Option<Enrolled>> {
        let node_id = |token: &str| JoinToken::decode(token.trim())?.node_id;
        let enrolled = file.get("join_token_file").and_then(|path| {
            Some(Enrolled { node_id: node_id(&read_text(path).ok()?)?, token_file: path.to_owned() })
        });
        let name = enrolled.as_ref().map(|enrolled| enrolled.node_id.clone());
        match new_token.map(node_id) {
            Some(invited) if invited.is_none() || invited != name => Err(Failure::usage(format!(
                "the token is not for this broker; create one with `felix node invite {}`",
                name.as_deref().unwrap_or("NAME")
            ))),
            _ => Ok(enrolled),
        }
    }
}

/// The context with the machine's administrator key.
struct Admin {
    path: PathBuf,
    saved: Saved,
}

impl Admin {
    fn read(flags: &TargetArgs, dir: &Path) -> Outcome<Admin> {
        let name = flags.context.as_deref().unwrap_or(DEFAULT_NAME);
        let path = context::path_for(name)?;
        let ca = read_text(dir.join("controlplane-ca.pem")).unwrap_or_default();
        match Saved::read(&path)?.filter(|_| join::is_context_of(&path, &ca)) {
            Some(saved) => Ok(Admin { path, saved }),
            None => Err(Failure::usage(format!(
                "this user has no context `{name}` for the cluster of {}; run this as the user who set up the machine, or \
                 pass --context",
                dir.display()
            ))),
        }
    }

    /// Without `url`, the API at the context's addresses, including those that it has learned.
    fn api(&self, url: Option<&str>) -> Outcome<Api> {
        let controlplane_url = url.map(str::to_owned).or(self.saved.controlplane_url.clone());
        Api::of(&Settings::from_saved(Saved { controlplane_url, ..self.saved.clone() }, &self.path))
    }

    fn renumber(&mut self, old: &Host, new: &Host) -> Outcome {
        // If this instance fails to join, the next attempt needs the addresses of the others.
        let learned = self.saved.learned(&self.path).read();
        let replace = |text: &str| {
            let address = text.trim_start_matches("https://");
            match host_port(address, None) {
                Ok((host, port)) if old.is(host) => text.replace(address, &new.address(port)),
                _ => text.to_owned(),
            }
        };
        self.saved.brokers.iter_mut().flatten().for_each(|broker| *broker = replace(broker));
        if let Some(urls) = &mut self.saved.controlplane_url {
            *urls = Vec::from_iter(urls.split(',').map(replace)).join(",");
        }
        self.saved.learned(&self.path).update(|addresses| *addresses = learned);
        self.saved.write(&self.path)
    }
}
