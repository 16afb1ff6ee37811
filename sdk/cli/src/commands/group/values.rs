//! `felix group dead ls --values`: dead letters with their records, as they are read from the stream. Scope: per command.
//! Invariants: every dead letter is listed, even if its record is gone; one page of records is held at a time.
//! Not here: the listing without records (`dead`).

use std::io::{self, BufWriter, Write};

use felix_sdk_client::{CursorReason, DeadLetter, Group, Log, PageLimits, ReadError, Record, RequestError};
use felix_sdk_tools::failure::{Failure, Outcome, output_failed};
use felix_sdk_tools::output::{Format, remark, write_escaped};
use felix_sdk_tools::record::Fields;
use felix_wire::error_code::ErrorCode;
use felix_wire::id::Offset;
use serde::Serialize;

use super::dead::{Letter, of_shard};

const REMOVED: &str = "compaction or retention has removed the record";

#[derive(Serialize)]
struct Document<'a> {
    #[serde(flatten)]
    letter: Letter<'a>,
    #[serde(flatten)]
    record: Option<Fields<'a>>,
    /// Why there is no payload.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<&'a str>,
}

/// Prints one dead letter per line. The JSON document is the same as without records, apart from the line breaks.
///
/// # Errors The brokers' error; `Other` when the output cannot be written.
pub async fn print(group: &Group, format: Format) -> Outcome {
    let mut letters = Letters { out: BufWriter::new(io::stdout()), format, count: 0 };
    let log = group.log();
    for shard in 0..group.shard_count().await? {
        for run in
            of_shard(group, shard).await?.chunk_by(|one, next| one.offset.get() + 1 == next.offset.get())
        {
            letters.run(&log, run).await?;
        }
    }
    if letters.count == 0 {
        group.require().await?;
    }
    letters.end().map_err(|error| output_failed(&error))
}

struct Letters {
    out: BufWriter<io::Stdout>,
    format: Format,
    count: u64,
}

impl Letters {
    /// Prints dead letters with consecutive offsets.
    async fn run(&mut self, log: &Log, run: &[DeadLetter]) -> Outcome {
        let Some(&DeadLetter { shard, offset: mut next, .. }) = run.first() else { return Ok(()) };
        let (end, mut letters) = (Offset(next.get() + run.len() as u64), run.iter());
        while next < end {
            let limits = PageLimits { end: Some(end), ..PageLimits::default() };
            let (records, read_to, missing) = match log.read_records(shard, next, limits).await {
                Ok(page) => (page.records, page.next, REMOVED.to_owned()),
                Err(ReadError::Cursor { reason: CursorReason::TooOld, available, .. }) => {
                    (Vec::new(), Offset(available), REMOVED.to_owned())
                }
                // A damaged record becomes a dead letter, and the records after it are still readable.
                Err(ReadError::Request(RequestError::Refused(refusal)))
                    if refusal.code == Some(ErrorCode::Storage) =>
                {
                    (Vec::new(), next, refusal.message)
                }
                Err(error) => return Err(Failure::from(error).while_doing(&format!("{shard}/{next}"))),
            };
            let read_to = read_to.clamp(Offset(next.get() + 1), end);
            let mut records = records.into_iter().peekable();
            for (offset, letter) in (next.get()..read_to.get()).zip(&mut letters) {
                let record = records.next_if(|(stored, _)| stored.offset.get() == offset);
                let record = record.as_ref().map(|(_, record)| record).ok_or(missing.as_str());
                self.write(letter, record).map_err(|error| output_failed(&error))?;
            }
            next = read_to;
        }
        Ok(())
    }

    fn write(&mut self, letter: &DeadLetter, record: Result<&Record, &str>) -> io::Result<()> {
        let DeadLetter { shard, offset, .. } = letter;
        self.count += 1;
        match (self.format, record) {
            (Format::Table, Ok(record)) => {
                write!(self.out, "{shard}/{offset}\t")?;
                write_escaped(&mut self.out, record.value.as_deref().unwrap_or_default())?;
                self.out.write_all(b"\n")
            }
            (Format::Table, Err(missing)) => {
                // Flush first, to keep the order when both streams go to one terminal.
                self.out.flush()?;
                remark(&format!("{shard}/{offset}: {missing}"));
                Ok(())
            }
            (Format::Json, record) => {
                self.out.write_all(if self.count == 1 { b"[" } else { b",\n" })?;
                let document = Document {
                    letter: letter.into(),
                    record: record.ok().map(Fields),
                    missing: record.err(),
                };
                Ok(serde_json::to_writer(&mut self.out, &document)?)
            }
        }
    }

    fn end(mut self) -> io::Result<()> {
        if self.format == Format::Json {
            self.out.write_all(if self.count == 0 { b"[]\n" } else { b"]\n" })?;
        }
        self.out.flush()
    }
}
