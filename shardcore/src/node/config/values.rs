//! The types a setting can have, and the syntax that each accepts.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use felix_logstore::id::Fsync;
use felix_process::input;
pub(crate) use felix_process::input::settings::Kind;
use felix_wire::quic::CongestionControl;
use felix_wire::text::excerpt;
use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};

use felix_datapath::projection::stream::subscription::SlowSubscriber;

pub(crate) use felix_runtime::mailbox::CORES_MAX;

/// A type that a setting may have.
pub(crate) trait SettingType {
    const KIND: Kind;
}

impl SettingType for bool {
    const KIND: Kind = Kind::Switch;
}
impl SettingType for u64 {
    const KIND: Kind = Kind::Number;
}
impl SettingType for String {
    const KIND: Kind = Kind::Text;
}
impl SettingType for Option<String> {
    const KIND: Kind = Kind::Text;
}
impl SettingType for SocketAddr {
    const KIND: Kind = Kind::Address;
}
impl SettingType for Option<SocketAddr> {
    const KIND: Kind = Kind::Address;
}
impl SettingType for Size {
    const KIND: Kind = Kind::Size;
}
impl SettingType for Option<Size> {
    const KIND: Kind = Kind::Size;
}
impl SettingType for CoreList {
    const KIND: Kind = Kind::List;
}
impl SettingType for QueuePolicy {
    const KIND: Kind = Kind::Choice(&["block", "drop_new", "drop_old"]);
}
impl SettingType for FsyncMode {
    const KIND: Kind = Kind::Choice(&["none", "periodic", "on_commit"]);
}

impl SettingType for CongestionControl {
    const KIND: Kind = Kind::Choice(&["cubic", "bbr"]);
}
impl SettingType for LogFormat {
    const KIND: Kind = Kind::Choice(&["text", "json"]);
}

/// A size in bytes, such as `4096`, `64KiB` or `10GB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

impl Size {
    /// As `usize`; the broker runs on 64-bit machines only.
    pub fn get(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Size, String> {
        input::size(text).map(Size)
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&input::show_size(self.0))
    }
}

/// CPUs to serve on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CoreList {
    /// Every CPU the process may run on.
    Auto,
    /// These, in this order, each once.
    /// Like `Auto`, but without SMT siblings.
    Physical,
    Cpus(Vec<usize>),
}

/// Largest CPU number accepted; the kernel's own limit is lower.
const CPU_MAX: usize = 8_191;

impl FromStr for CoreList {
    type Err = String;

    fn from_str(text: &str) -> Result<CoreList, String> {
        let text = text.trim();
        let text = text.strip_prefix('[').and_then(|list| list.strip_suffix(']')).unwrap_or(text);
        if text.eq_ignore_ascii_case("auto") {
            return Ok(CoreList::Auto);
        }
        if text.eq_ignore_ascii_case("physical") {
            return Ok(CoreList::Physical);
        }
        let cpu = |part: &str| {
            let part = part.trim();
            part.parse::<usize>().ok().filter(|n| *n <= CPU_MAX).ok_or_else(|| {
                format!(
                    "`{}` is not a CPU number; expected `auto`, `physical` or a list such as 0,2-3",
                    excerpt(part)
                )
            })
        };
        let mut cpus = Vec::new();
        for part in text.split(',') {
            let (first, last) = match part.split_once('-') {
                Some((first, last)) => (cpu(first)?, cpu(last)?),
                None => (cpu(part)?, cpu(part)?),
            };
            if first > last {
                return Err(format!("the range {first}-{last} is reversed"));
            }
            for n in first..=last {
                if cpus.contains(&n) {
                    return Err(format!("CPU {n} is listed twice"));
                }
                cpus.push(n);
            }
        }
        if cpus.len() > CORES_MAX {
            return Err(format!("{} cores; at most {CORES_MAX}", cpus.len()));
        }
        Ok(CoreList::Cpus(cpus))
    }
}

impl fmt::Display for CoreList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CoreList::Auto => f.write_str("auto"),
            CoreList::Physical => f.write_str("physical"),
            CoreList::Cpus(cpus) => {
                let text: Vec<String> = cpus.iter().map(usize::to_string).collect();
                f.write_str(&text.join(","))
            }
        }
    }
}

/// What happens when a subscriber's queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueuePolicy {
    Block,
    DropNew,
    DropOld,
}

impl From<QueuePolicy> for SlowSubscriber {
    fn from(policy: QueuePolicy) -> SlowSubscriber {
        match policy {
            QueuePolicy::Block => SlowSubscriber::Block,
            QueuePolicy::DropNew => SlowSubscriber::DropNew,
            QueuePolicy::DropOld => SlowSubscriber::DropOld,
        }
    }
}

/// When a publish to a durable stream is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FsyncMode {
    /// Once written. It becomes durable only when something else causes a sync.
    None,
    /// Once written. It becomes durable within the interval.
    Periodic,
    /// Once durable.
    OnCommit,
}

impl From<FsyncMode> for Fsync {
    fn from(mode: FsyncMode) -> Fsync {
        match mode {
            FsyncMode::None => Fsync::None,
            FsyncMode::Periodic => Fsync::Periodic,
            FsyncMode::OnCommit => Fsync::OnCommit,
        }
    }
}

/// How log events are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    Text,
    Json,
}

/// Reads a string or a whole number with `FromStr`.
struct FromText<T>(std::marker::PhantomData<T>, &'static str);

impl<T: FromStr<Err = String>> Visitor<'_> for FromText<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.1)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Size, D::Error> {
        from.deserialize_any(FromText(std::marker::PhantomData, "a size such as 65536 or \"64KiB\""))
    }
}

impl<'de> Deserialize<'de> for CoreList {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<CoreList, D::Error> {
        from.deserialize_any(FromText(std::marker::PhantomData, "\"auto\" or CPUs such as \"0,2-3\""))
    }
}

impl Serialize for Size {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl Serialize for CoreList {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}
