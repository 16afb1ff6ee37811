//! Formats a record as text, as JSON, or length-prefixed. Scope: pure functions over a writer.
//! Invariants: `raw` loses nothing and `felix pub --framing length` reads it; JSON is one object a line.

use std::io::{self, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::ValueEnum;
use felix_sdk_client::{Event, Record};
use felix_sdk_tools::output::{write_escaped, write_plain};
use felix_sdk_tools::record::Fields;
use serde::Serialize;

/// The output format of `felix sub`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Rendering {
    /// The payload, followed by a newline
    #[default]
    Text,
    /// One JSON object per line, with shard, offset, payload or payload_base64, any metadata and the append time
    Json,
    /// A 4-byte big-endian length, followed by the payload
    Raw,
}

#[derive(Serialize)]
struct Document<'a> {
    shard: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    #[serde(flatten)]
    record: Fields<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    appended_at_ms: Option<u64>,
}

impl Rendering {
    /// Writes one record; text has shard and offset in front when `offsets`. Only JSON calls `metadata`, which
    /// returns the record and its append time.
    ///
    /// # Errors The writer's error.
    pub fn write(
        self,
        out: &mut impl Write,
        event: &Event,
        metadata: impl Fn() -> (Record, Option<SystemTime>),
        offsets: bool,
    ) -> io::Result<()> {
        let payload = &event.payload;
        match self {
            Rendering::Text => {
                if offsets {
                    match event.offset {
                        Some(offset) => write!(out, "{}/{offset}\t", event.shard)?,
                        None => write!(out, "{}/-\t", event.shard)?,
                    }
                    write_escaped(out, payload)?;
                } else {
                    write_plain(out, payload)?;
                }
                out.write_all(b"\n")
            }
            Rendering::Json => {
                let (record, appended_at) = metadata();
                let since_1970 = appended_at.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
                let document = Document {
                    shard: event.shard,
                    offset: event.offset.map(|offset| offset.get()),
                    record: Fields(&record),
                    appended_at_ms: since_1970.map(|time| time.as_millis() as u64),
                };
                serde_json::to_writer(&mut *out, &document)?;
                out.write_all(b"\n")
            }
            Rendering::Raw => {
                let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
                out.write_all(&length.to_be_bytes())?;
                out.write_all(payload)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use felix_wire::id::Offset;

    use super::*;

    fn written(rendering: Rendering, payload: &'static [u8], offset: Option<u64>) -> Vec<u8> {
        let event =
            Event { shard: 3, offset: offset.map(Offset), payload: Bytes::from_static(payload), skipped: 0 };
        let mut out = Vec::new();
        rendering.write(&mut out, &event, || (Record::new(payload), None), false).unwrap();
        out
    }

    #[test]
    fn text_has_its_place_in_front_when_that_is_wanted() {
        let mut out = Vec::new();
        for offset in [Some(Offset(41)), None] {
            let event = Event { shard: 3, offset, payload: Bytes::from_static(b"a\nb"), skipped: 0 };
            Rendering::Text.write(&mut out, &event, || (Record::null(), None), true).unwrap();
        }
        assert_eq!(out, b"3/41\ta\\nb\n3/-\ta\\nb\n");
    }

    #[test]
    fn each_rendering_is_what_it_says() {
        assert_eq!(written(Rendering::Text, b"a b", None), b"a b\n");
        assert_eq!(written(Rendering::Raw, b"ab", None), b"\0\0\0\x02ab");
        assert_eq!(written(Rendering::Raw, b"", None), b"\0\0\0\0");
        let json = written(Rendering::Json, b"x\"\n", Some(7));
        assert_eq!(json, b"{\"shard\":3,\"offset\":7,\"payload\":\"x\\\"\\n\"}\n");
        assert_eq!(written(Rendering::Json, b"\xff", None), b"{\"shard\":3,\"payload_base64\":\"/w==\"}\n");
    }
}
