//! `felix doctor`: checks the host against a broker's configuration, and reports each problem with its remedy.
//! Invariants: it binds no port, takes no lock and leaves no file behind, so it is safe next to a running broker.
//! Not here: the host checks that startup and the benchmark's preflight also run (`felix_runtime::probe`).

mod addresses;
mod certificates;
mod drives;
mod host;
mod network;
mod sandbox;
mod script;
mod stores;

use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use felix_runtime::probe::{Finding, Fix, Severity};
use felix_wire::text::escape;
use serde::Serialize;

use super::Shown;
use super::config::{Config, ConfigError};

/// Where the package's systemd unit expects the configuration.
const PACKAGE_CONFIG: &str = "/etc/felix/broker.toml";

/// A request to check the host.
#[derive(Debug)]
pub struct Doctor {
    config: Config,
    file: Option<String>,
    ca_file: Option<PathBuf>,
    json: bool,
    fix_script: bool,
}

/// From best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Status {
    Ok,
    Skipped,
    Note,
    Warning,
    Error,
}

/// One row of the report.
#[derive(Debug, Serialize)]
struct Row {
    check: &'static str,
    status: Status,
    message: String,
    remedy: Option<String>,
    #[serde(skip)]
    fix: Option<Fix>,
}

impl Row {
    fn new(check: &'static str, status: Status, message: impl Into<String>) -> Row {
        Row { check, status, message: message.into(), remedy: None, fix: None }
    }

    fn remedy(self, remedy: impl Into<String>) -> Row {
        Row { remedy: Some(remedy.into()), ..self }
    }

    /// The finding, or else `fine`, which describes what was checked.
    fn of(check: &'static str, finding: Option<Finding>, fine: impl Into<String>) -> Row {
        let Some(Finding { severity, what, mend, fix }) = finding else {
            return Row::new(check, Status::Ok, fine);
        };
        let status = match severity {
            Severity::Note => Status::Note,
            Severity::Warning => Status::Warning,
            Severity::Fatal => Status::Error,
        };
        Row { check, status, message: what, remedy: Some(mend), fix }
    }
}

impl Doctor {
    pub(super) fn command() -> Command {
        Command::new("doctor")
            .about("Check this host, the configuration and the certificates. Nothing is changed")
            .after_help(
                "Exit status: 0 no problems, 1 warnings or errors, 2 wrong usage or unreadable configuration",
            )
            .args_override_self(true)
            .args([
                Arg::new("ca-file")
                    .long("ca-file")
                    .value_name("FILE")
                    .value_parser(value_parser!(PathBuf))
                    .help("Verify tls_cert against the CAs that clients trust (PEM)"),
                Arg::new("fix-script")
                    .long("fix-script")
                    .action(ArgAction::SetTrue)
                    .help("Print a shell script of the remedies instead of the report"),
                Arg::new("output")
                    .short('o')
                    .long("output")
                    .value_name("FORMAT")
                    .value_parser(["table", "json"])
                    .help("Output format"),
            ])
    }

    /// The file to check when none is named. One that this user cannot read counts, so that the error is reported.
    pub(super) fn default_file() -> Option<String> {
        Path::new(PACKAGE_CONFIG).try_exists().unwrap_or(true).then(|| PACKAGE_CONFIG.to_owned())
    }

    pub(super) fn of(matches: &ArgMatches, config: Config, file: Option<String>) -> Doctor {
        Doctor {
            config,
            file,
            ca_file: matches.get_one("ca-file").cloned(),
            json: matches.get_one::<String>("output").is_some_and(|format| format == "json"),
            fix_script: matches.get_flag("fix-script"),
        }
    }

    /// Runs every check.
    pub fn run(&self) -> Shown {
        let settings = &self.config.settings;
        let mut rows = self.configuration();
        rows.extend(host::check(settings, self.file.is_some()));
        if self.file.as_deref() == Some(PACKAGE_CONFIG) {
            rows.extend(sandbox::check(settings));
        }
        rows.extend(addresses::check(settings));
        rows.extend(stores::check(settings));
        rows.extend(certificates::check(settings, self.ca_file.as_deref()));
        let worst = rows.iter().map(|row| row.status).filter(|status| *status >= Status::Warning).max();
        let status = u8::from(worst.is_some() && !self.fix_script);
        let text = if self.json {
            let script = self.fix_script.then(|| script::render(&rows));
            let report = serde_json::json!({"status": worst.unwrap_or(Status::Ok), "checks": rows, "fix_script": script});
            format!("{report}\n")
        } else if self.fix_script {
            script::render(&rows)
        } else {
            table(&rows)
        };
        Shown { text, status }
    }

    fn configuration(&self) -> Vec<Row> {
        let row = |status, message: &str| Row::new("config", status, message);
        let Some(file) = &self.file else {
            return vec![row(Status::Skipped, "no configuration file; using the defaults and flags")];
        };
        let problems = match self.config.settings.check() {
            Ok(()) => Vec::new(),
            Err(ConfigError::Refused(problems)) => problems,
            Err(error) => vec![error.to_string()],
        };
        let doubts = self.config.settings.doubts();
        // The store check reports this one.
        let of_stores = self.config.settings.stores().err();
        let errors = problems
            .iter()
            .filter(|problem| Some(*problem) != of_stores.as_ref())
            .map(|problem| row(Status::Error, problem).remedy(format!("edit {file}")));
        let warnings = self.config.warnings.iter().chain(&doubts).map(|doubt| {
            row(Status::Warning, doubt)
                .remedy("see `felix-broker config print --origin` for each setting's source")
        });
        let rows: Vec<Row> = errors.chain(warnings).collect();
        if rows.is_empty() { vec![row(Status::Ok, file)] } else { rows }
    }
}

fn table(rows: &[Row]) -> String {
    let mut text = String::new();
    for Row { check, status, message, remedy, .. } in rows {
        _ = writeln!(text, "{:<8} {check:<12} {}", format!("{status:?}").to_lowercase(), escape(message));
        if let Some(remedy) = remedy {
            _ = writeln!(text, "{:<21} fix: {}", "", escape(remedy));
        }
    }
    let count = |status| rows.iter().filter(|row| row.status == status).count();
    _ = writeln!(text, "\nerrors: {}, warnings: {}", count(Status::Error), count(Status::Warning));
    if rows.iter().any(|row| row.fix.is_some()) {
        text.push_str("Add --fix-script to print the commands that fix this host.\n");
    }
    text
}
