//! The result of a command as text and JSON, and its exit status. Scope: one command.
//! Invariants: the JSON always has `kind`, `machine`, `server_cpu`, `client_cpu`, `load_average`, `clean` and `passed`.

use std::fmt::Display;
use std::process::ExitCode;

use serde_json::{Map, Value, json};

use super::Cpus;
use crate::machine::{Machine, load_average};

/// Where a report goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Output {
    Text,
    Json,
    // Text on standard error and JSON on standard output.
    #[value(skip)]
    Both,
}

impl Output {
    #[must_use]
    pub(crate) fn json_if(json: bool) -> Output {
        if json { Output::Json } else { Output::Text }
    }
}

#[derive(Debug)]
pub(crate) struct Report {
    pub text: String,
    pub json: Map<String, Value>,
    /// False if a load was refused, lost or left unanswered, which exits with 1.
    pub clean: bool,
    /// False if a bound was missed, which exits with `missed_status`.
    pub passed: bool,
    pub missed_status: u8,
    pub machine: Machine,
    load_before: f64,
    output: Output,
}

impl Report {
    /// Create it before measuring, because it samples the load average.
    #[must_use]
    pub(crate) fn new(kind: &str, cpus: Cpus, output: Output) -> Report {
        let mut report = Report {
            text: String::new(),
            json: Map::new(),
            clean: true,
            passed: true,
            missed_status: 4,
            machine: Machine::look(),
            load_before: load_average(),
            output,
        };
        report.add(json!({ "kind": kind, "machine": report.machine, "server_cpu": cpus.server, "client_cpu": cpus.client }));
        report
    }

    pub(crate) fn line(&mut self, line: impl Display) {
        self.text += &format!("{line}\n");
    }

    /// Adds the fields of a JSON object.
    pub(crate) fn add(&mut self, fields: Value) {
        if let Value::Object(fields) = fields {
            self.json.extend(fields);
        }
    }

    /// The load average at the start and now, for a heading.
    #[must_use]
    pub(crate) fn load(&self) -> String {
        format!("load average {:.1} to {:.1}", self.load_before, load_average())
    }

    /// Prints the report and returns the exit status.
    #[must_use]
    pub(crate) fn print(mut self) -> ExitCode {
        if let Some(warning) = self.machine.slow_disk_io.clone() {
            self.line(format!("warning: {warning}"));
        }
        self.add(json!({ "load_average": (self.load_before, load_average()), "clean": self.clean, "passed": self.passed }));
        match self.output {
            Output::Text => print!("{}", self.text),
            Output::Json => {}
            Output::Both => eprint!("{}", self.text),
        }
        if self.output != Output::Text {
            println!("{}", Value::Object(self.json));
        }
        match (self.clean, self.passed) {
            (false, _) => ExitCode::FAILURE,
            (true, false) => ExitCode::from(self.missed_status),
            (true, true) => ExitCode::SUCCESS,
        }
    }
}
