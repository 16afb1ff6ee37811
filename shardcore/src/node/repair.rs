//! `felix-broker repair log`: makes the damaged or restored logs of a stopped broker servable. Scope: per command.
//! Owns: the arguments and the printed report.
//! Not here: the repair itself (`felix_logstore::repair`).

use std::io::{Write, stderr};
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use felix_datapath::id::LogRole;
use felix_logstore::repair::{Options, RepairError, Repaired, Report, repair_with};
use serde_json::json;

use super::inspect::{Names, Shown, log_role_name};
use super::log_names;

const DETAILS: &str = "Readable records keep their offsets, and lost offsets are skipped. Replaced files are moved to \
DIR/set-aside; none is deleted.\n\nExit status: 0 success or nothing to repair, 2 wrong usage, in use, or failed";

/// A log directory to repair.
#[derive(Debug)]
pub struct RepairLog {
    dir: PathBuf,
    options: Options,
    json: bool,
}

impl RepairLog {
    pub(super) fn command() -> Command {
        let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
        let dir = Arg::new("dir").required(true).value_name("DIR").value_parser(value_parser!(PathBuf));
        let shard = Arg::new("shard").long("shard").value_name("PREFIX");
        let log = Command::new("log")
            .about("Accept logs restored from a backup, and salvage the readable part of damaged logs")
            .after_help(DETAILS)
            .arg(dir.help("Storage directory, which contains `slots` and `shards`"))
            .arg(shard.help("Repair only logs whose directory name starts with this"))
            .arg(flag("dry-run").help("Show what would be kept and lost, and change nothing"))
            .arg(flag("json").help("Print one JSON object"));
        Command::new("repair")
            .about("Repair the files of a stopped broker")
            .subcommand_required(true)
            .arg_required_else_help(true)
            .subcommand(log)
    }

    pub(super) fn of(matches: &ArgMatches) -> RepairLog {
        let options = Options {
            shard_prefix: matches.get_one::<String>("shard").cloned().unwrap_or_default(),
            dry_run: matches.get_flag("dry-run"),
            entropy: rand::random(),
        };
        let dir = matches.get_one::<PathBuf>("dir").cloned().unwrap_or_default();
        RepairLog { dir, options, json: matches.get_flag("json") }
    }

    /// Repairs the directory. Reads all of it and blocks until done.
    ///
    /// # Errors
    /// See [`repair_with`].
    pub fn run(&self) -> Result<Shown, RepairError> {
        let report = repair_with(&self.dir, &self.options, warn_of_loss)?;
        let keys: Vec<_> = report.logs.iter().map(|log| log.key).collect();
        let names = log_names::of_logs(&self.dir, &keys);
        let text =
            if self.json { self.render_json(&report, &names) } else { self.render_text(&report, &names) };
        Ok(Shown { text: text + "\n", status: 0 })
    }

    fn render_json(&self, report: &Report, names: &Names) -> String {
        let logs = report.logs.iter().map(|log| {
            let lost = log.lost.iter().map(|lost| json!({"start": lost.start.0, "end": lost.end.0}));
            json!({
                "shard": log.key.to_string(),
                "name": name_of(log, names),
                "start": log.held.start.0,
                "end": log.held.end.0,
                "replicated": log.replica.is_some(),
                "next": log.next.0,
                "lost": lost.collect::<Vec<_>>(),
                "set_aside": log.files.iter().map(|file| file.as_str()).collect::<Vec<_>>(),
            })
        });
        let directory = report.set_aside.as_ref().map(|path| path.to_string_lossy());
        json!({"dry_run": self.options.dry_run, "logs": logs.collect::<Vec<_>>(), "set_aside_dir": directory})
            .to_string()
    }

    fn render_text(&self, report: &Report, names: &Names) -> String {
        let mut lines = Vec::new();
        for log in &report.logs {
            lines.push(format!(
                "log {}: {}",
                log.key,
                name_of(log, names).as_deref().unwrap_or("unknown name")
            ));
            lines.push(match log.held.is_empty() {
                true => "  keep: no records".to_owned(),
                false => format!(
                    "  keep: readable records at offsets {} to {}",
                    log.held.start,
                    log.held.end.0 - 1
                ),
            });
            lines.extend(
                log.lost.iter().map(|lost| format!("  lost: offsets {} to {}", lost.start, lost.end.0 - 1)),
            );
            lines.push(format!("  next offset: {}", log.next));
            lines.extend(log.files.iter().map(|file| format!("  set aside: {}", file.name())));
            if log.replica.is_some() {
                lines.push("  warning: a repaired replica serves only if its shard has no other; otherwise it is rebuilt".to_owned());
            }
            if !log.lost.is_empty() && names.get(&log.key.name).is_some_and(|of| of.role != LogRole::Records)
            {
                lines.push(
                    "  warning: keys or groups changed at the lost offsets revert to an earlier state"
                        .to_owned(),
                );
            }
        }
        let outcome = match &report.set_aside {
            Some(path) => format!("repaired; the replaced files are in {}", path.display()),
            None if report.logs.is_empty() => "nothing to repair".to_owned(),
            None => "nothing was changed; run again without --dry-run to repair".to_owned(),
        };
        lines.push(format!("{}: {outcome}", self.dir.display()));
        lines.join("\n")
    }
}

fn warn_of_loss(log: &Repaired) {
    let records: u64 = log.lost.iter().map(|lost| lost.end.0 - lost.start.0).sum();
    if records > 0 {
        // A closed terminal must not stop the repair.
        let _ = writeln!(stderr(), "warning: repairing log {} gives up at most {records} record(s)", log.key);
    }
}

fn name_of(log: &Repaired, names: &Names) -> Option<String> {
    let of = names.get(&log.key.name)?;
    let (name, role) = (&of.name, log_role_name(of.role));
    Some(format!("{}/{}/{}/{} ({role})", name.tenant, name.namespace, name.stream, of.shard.0))
}
