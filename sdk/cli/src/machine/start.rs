//! Starts the servers of a machine, or explains how to. Under systemd, it also stops them.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use felix_sdk_tools::failure::{Failure, Outcome};
use felix_wire::text::{read_text, shell_quote};

use super::{Machine, PACKAGE_CONFIG_DIR};
use crate::dev::{find_program, forget_settings};

/// Lets the broker's unit write outside its own directory.
const DROP_IN: &str = "/etc/systemd/system/felix-broker.service.d/storage.conf";
/// It sorts before the `override.conf` of `systemctl edit`, which therefore wins.
const BACKUP_DROP_IN: &str = "/etc/systemd/system/felix-backup.service.d/inherited.conf";
const BACKUP_UNIT: &str = "felix-backup";
const READY_WITHIN: Duration = Duration::from_secs(90);
const READY_POLL: Duration = Duration::from_millis(50);

impl Machine<'_> {
    /// `servers` are `ctrl`, `broker` or both, in that order. Returns the sentence that ends the command's report.
    pub fn start(&self, servers: &[&str]) -> Outcome<String> {
        let (dir, is_packaged, mut units) = (self.args.dir.display(), self.is_packaged(), units(servers));
        units.extend(self.backup_flags.as_ref().map(|_| BACKUP_UNIT.to_owned()));
        let commands = match is_packaged {
            true => vec![format!("systemctl enable --now {}", units.join(" "))],
            false => servers
                .iter()
                .map(|name| format!("felix-{name} --config {}", shell_quote(&format!("{dir}/{name}.toml"))))
                .collect(),
        };
        let by_hand = commands.join("\n  ");
        let started = match (is_packaged, self.args.start) {
            (true, false) => self.write_drop_ins().map(|()| None),
            (true, true) => self.write_drop_ins().and_then(|()| {
                systemctl(&["enable", "--now"], &units).map(|()| Some("The servers run under systemd.".to_owned()))
            }),
            (false, true) => servers.iter().try_for_each(|name| self.spawn(name)).map(|()| {
                Some(format!("The servers run in the background; their logs and process ids are in {dir}/*.log and *.pid."))
            }),
            (false, false) => Ok(None),
        };
        let failed = |failure| {
            Failure::other(format!("{failure}. The machine is set up; fix that, and run:\n  {by_hand}"))
        };
        Ok(started.map_err(failed)?.unwrap_or_else(|| format!("Start it with:\n\n  {by_hand}\n")))
    }

    /// Whether the package's systemd units run the servers.
    pub(super) fn is_packaged(&self) -> bool {
        self.dir == Path::new(PACKAGE_CONFIG_DIR) && self.owner.is_some()
    }

    /// Stops the servers if systemd runs them.
    pub(super) fn stop(&self, servers: &[&str]) -> Outcome {
        if self.is_packaged() { systemctl(&["stop"], &units(servers)) } else { Ok(()) }
    }

    /// Makes a running schedule read its context again.
    pub(super) fn restart_backups(&self) -> Outcome {
        if self.is_packaged() { systemctl(&["try-restart", BACKUP_UNIT], &[]) } else { Ok(()) }
    }

    fn write_drop_ins(&self) -> Outcome {
        if let Some(flags) = &self.backup_flags {
            write_drop_in(BACKUP_DROP_IN, &format!("[Service]\nEnvironment=\"OPTIONS={flags}\"\n"))?;
        }
        if self.writable.is_empty() {
            return Ok(());
        }
        // In a unit, `%` starts a specifier. With `-`, the broker also starts while a drive is missing.
        let paths = |prefix: &str| {
            let quoted = self
                .writable
                .iter()
                .map(|path| serde_json::json!(format!("{prefix}{}", path.replace('%', "%%"))));
            Vec::from_iter(quoted.map(|path| path.to_string())).join(" ")
        };
        let text = format!(
            "[Unit]\nAfter=local-fs.target remote-fs.target\n[Service]\nReadWritePaths={}\n",
            paths("-")
        );
        write_drop_in(DROP_IN, &text)
    }

    /// Starts a server that outlives this command and its terminal, and waits until it is ready.
    fn spawn(&self, name: &str) -> Outcome {
        let (log, ready) = (self.dir.join(format!("{name}.log")), self.data_dir.join(format!("{name}.json")));
        if !log.exists() {
            self.save(&format!("{name}.log"), "")?;
        }
        let failed = |error: std::io::Error| Failure::other(format!("cannot start felix-{name}: {error}"));
        let mut command = Command::new(find_program(&format!("felix-{name}"))?);
        command.arg("--config").arg(self.dir.join(format!("{name}.toml"))).arg("--ready-file").arg(&ready);
        command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
        command.stderr(std::fs::File::options().append(true).open(&log).map_err(failed)?);
        if let Some((user, group)) = self.owner {
            command.uid(user).gid(group);
        }
        forget_settings(&mut command);
        _ = std::fs::remove_file(&ready);
        let (mut child, began) = (command.spawn().map_err(failed)?, Instant::now());
        self.save(&format!("{name}.pid"), &child.id().to_string())?;
        while !ready.exists() {
            let why = match child.try_wait().map_err(failed)? {
                Some(_) => "has exited",
                None if began.elapsed() > READY_WITHIN => "is running, but not ready",
                None => {
                    std::thread::sleep(READY_POLL);
                    continue;
                }
            };
            let text = read_text(&log).unwrap_or_default();
            let last = text.lines().last().unwrap_or_default();
            return Err(Failure::other(format!(
                "felix-{name} {why}; the last line of {} is: {last}",
                log.display()
            )));
        }
        Ok(())
    }
}

fn units(servers: &[&str]) -> Vec<String> {
    servers.iter().map(|name| format!("felix-{name}")).collect()
}

fn write_drop_in(path: &str, text: &str) -> Outcome {
    let written =
        std::fs::create_dir_all(Path::new(path).with_file_name("")).and_then(|()| std::fs::write(path, text));
    written.map_err(|error| Failure::other(format!("cannot write {path}: {error}")))?;
    if Path::new("/run/systemd/system").exists() { systemctl(&["daemon-reload"], &[]) } else { Ok(()) }
}

fn systemctl(arguments: &[&str], units: &[String]) -> Outcome {
    match Command::new("systemctl").args(arguments).args(units).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(Failure::other(format!(
            "systemctl failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
        Err(error) => Err(Failure::other(format!("cannot run systemctl: {error}"))),
    }
}
