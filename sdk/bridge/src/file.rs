//! The bridge's TOML file. Scope: once per command.
//! Invariants: every stream is listed by name; relative paths start at the file's directory.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use felix_control::{NameKind, check_name};
use felix_process::input;
use felix_sdk_client::StreamName;
use felix_wire::text::{self, excerpt};
use serde::{Deserialize, Serialize};

use super::audit::Trail;
use super::side::{DESTINATION, SOURCE, Side};
use super::{Bridge, Failure, Outcome, TargetArgs};

const AUDIT_STREAM: &str = "felix-bridge-audit";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BridgeFile {
    streams: Vec<Listed>,
    source: TargetArgs,
    destination: TargetArgs,
    #[serde(alias = "audit-stream")]
    audit_stream: Option<String>,
    groups: Option<bool>,
    settings: Option<bool>,
    #[serde(alias = "congestion-control")]
    congestion_control: Option<String>,
    listen: Option<String>,
}

#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
#[serde(
    expecting = r#"expected "NAME", ["SOURCE", "DESTINATION"] or { source = "NAME", destination = "NAME" }"#
)]
enum Listed {
    Same(String),
    Renamed([String; 2]),
    Table { source: String, destination: String },
}

/// A stream with its namespace, as `namespace/stream`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name(String);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    pub source: Name,
    pub destination: Name,
}

impl BridgeFile {
    /// # Errors
    /// `Usage` if the file is invalid. No cluster is contacted.
    pub fn load(path: &Path) -> Outcome<Bridge> {
        let text = text::read_text(path).map_err(|error| error.to_string());
        text.and_then(|text| {
            input::settings::from_toml::<Self>(&text)?.resolve(path.parent().unwrap_or(path))
        })
        .map_err(|why| Failure::usage(format!("{}: {why}", path.display())))
    }

    fn resolve(self, directory: &Path) -> Result<Bridge, String> {
        let source = Arc::new(Side::new(SOURCE, self.source.relative_to(directory))?);
        let mut destination = Side::new(DESTINATION, self.destination.relative_to(directory))?;
        if let Some(name) = self.congestion_control {
            destination.congestion =
                name.to_lowercase().parse().map_err(|why| format!("`congestion_control`: {why}"))?;
        }
        let audit = Name::parse(self.audit_stream.as_deref().unwrap_or(AUDIT_STREAM), &source.namespace)?;
        let mut pairs = Vec::<Pair>::new();
        for listed in &self.streams {
            let [from, to] = match listed {
                Listed::Same(name) => [name, name],
                Listed::Renamed([source, destination]) | Listed::Table { source, destination } => {
                    [source, destination]
                }
            };
            let pair = Pair {
                source: Name::parse(from, &source.namespace)?,
                destination: Name::parse(to, &destination.namespace)?,
            };
            if pairs.iter().any(|other| other.destination == pair.destination) {
                return Err(format!(
                    "`{}` is a destination twice; it can have only one source",
                    pair.destination
                ));
            }
            if pair.source == audit {
                return Err(format!("a bridge cannot copy its own audit stream `{audit}`"));
            }
            pairs.push(pair);
        }
        if pairs.is_empty() {
            return Err("`streams` is empty; list each stream to copy".to_owned());
        }
        let listen = self.listen.as_deref().map(text::socket_addr).transpose();
        Ok(Bridge {
            listen: listen.map_err(|why| format!("`listen`: {why}"))?,
            trail: Trail::start(source.clone(), audit),
            copies_groups: self.groups.unwrap_or(true),
            copies_settings: self.settings.unwrap_or(true),
            source,
            destination,
            pairs,
        })
    }
}

impl Name {
    fn parse(text: &str, namespace: &str) -> Result<Name, String> {
        if text.contains(['*', '?']) {
            return Err(format!("`{}`: wildcards are not allowed; list each stream", excerpt(text)));
        }
        let (namespace, stream) = text.split_once('/').unwrap_or((namespace, text));
        let checked = check_name(NameKind::Namespace, namespace).and(check_name(NameKind::Stream, stream));
        checked
            .map(|()| Name(format!("{namespace}/{stream}")))
            .map_err(|why| format!("`{}`: {why}", excerpt(text)))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn namespace(&self) -> &str {
        self.0.split_once('/').unwrap_or_default().0
    }

    pub fn stream(&self) -> &str {
        self.0.split_once('/').unwrap_or_default().1
    }
}

impl Pair {
    /// Whether either stream has this name, with or without its namespace.
    pub fn has(&self, name: &str) -> bool {
        [&self.source, &self.destination].iter().any(|side| side.0 == name || side.stream() == name)
    }
}

impl From<&Name> for StreamName {
    fn from(name: &Name) -> StreamName {
        name.as_str().into()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {}", self.source, self.destination)
    }
}
