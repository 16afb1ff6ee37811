//! Carries out repair plans. Scope: one [`Volume`] per repair.
//! Invariants: the new marks are written first and name segments that are written last. A file is durably set aside before
//! it is replaced or removed, and is replaced by rename. Intact segments only get a new link to their predecessor.
//! Not here: what to keep (`plan`).

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, lchown};
use std::path::{Path, PathBuf};

use felix_runtime::file::DiskPath;
use felix_wire::id::{Generation, Offset};

use super::plan::{Part, Plan, empty_end};
use super::salvage::Reader;
use crate::checksum::Epoch;
use crate::commit::slot::ROUNDS_AT;
use crate::commit::{Mark, SlotHead};
use crate::id::Run;
use crate::inspect::files::{Tree, VOLUME};
use crate::inspect::{InspectError, Survey};
use crate::limits::{BLOCK, SEGMENT_BYTES_MAX};
use crate::names;
use crate::record::{Batch, BatchHead, BatchKind, Encoder};
use crate::recovery::finish::rounds_of;
use crate::recovery::layout::Scanned;
use crate::segment::format::{EventTimes, SegmentEnd, SegmentHead};
use crate::segment::size_class;

/// Locks the volume, creating the lock file if a backup left it out.
pub(super) fn lock(tree: &mut Tree) -> Result<(), InspectError> {
    let path = names::top(VOLUME, names::LOCK);
    if !tree.is_locked() {
        create_file(&tree.full(&path)).map_err(tree.io(&path))?;
    }
    tree.lock_exclusively()
}

/// A volume under repair, which writes the new files and sets the old ones aside.
pub(super) struct Volume<'a> {
    reader: &'a Reader<'a>,
    tree: &'a Tree,
    /// This repair's directory under `set-aside`.
    aside: PathBuf,
    epoch: u64,
}

impl<'a> Volume<'a> {
    pub(crate) fn new(reader: &'a Reader<'a>, entropy: u64) -> Volume<'a> {
        let parent = reader.tree.full(&names::top(VOLUME, names::SET_ASIDE));
        let mut candidates = (1..u64::MAX).map(|number| parent.join(number.to_string()));
        let aside = candidates.find(|path| !path.exists()).unwrap_or(parent);
        Volume { reader, tree: reader.tree, aside, epoch: entropy }
    }

    /// Returns the directory with the files that were set aside.
    pub(crate) fn apply(mut self, survey: &Survey, plans: &[Plan]) -> Result<PathBuf, InspectError> {
        create_dirs(&self.aside).map_err(|source| InspectError::Io { path: self.aside.clone(), source })?;
        let run = Run(survey.evidence.run.max(1));
        self.write_marks(survey, run, plans).map_err(self.tree.io(&names::recovered(VOLUME, run)))?;
        for plan in plans {
            self.repair_log(plan)?;
        }
        Ok(self.aside)
    }

    fn next_epoch(&mut self) -> Epoch {
        self.epoch = self.epoch.wrapping_add(0x9e37_79b9_7f4a_7c15);
        Epoch(self.epoch)
    }

    /// Replaces the marks of the repaired logs in the last run's recovery slot. A new run would hide how the last one ended.
    fn write_marks(&mut self, survey: &Survey, run: Run, plans: &[Plan]) -> io::Result<()> {
        let path = names::recovered(VOLUME, run);
        let rounds = survey.slots.iter().filter(|slot| slot.path == path).flat_map(|slot| &slot.rounds);
        let mut marks: Vec<Mark> = rounds.flat_map(|read| &read.round.marks).copied().collect();
        marks.retain(|mark| plans.iter().all(|plan| plan.outcome.key != mark.key));
        marks.extend(plans.iter().map(Plan::mark));
        let (file, epoch, mut size_bytes) = (create_file(&self.partial())?, self.next_epoch(), ROUNDS_AT);
        for round in rounds_of(&marks) {
            file.write_all_at(&round.encode_meta(epoch), size_bytes)?;
            size_bytes += round.total_len() as u64;
        }
        let boot = survey.evidence.boot.unwrap_or_default();
        let head = SlotHead::of_recovery(epoch, run, boot, size_bytes, &marks);
        file.write_all_at(&head.encode(), 0)?;
        self.install(&file, size_bytes, &path)
    }

    fn repair_log(&mut self, plan: &Plan) -> Result<(), InspectError> {
        for path in &plan.dropped {
            let full = self.tree.full(path);
            let moved = self.set_aside(path).and_then(|()| fs::remove_file(&full));
            moved.and_then(|()| sync_parent(&full)).map_err(self.tree.io(path))?;
        }
        let start_term = plan.outcome.replica.map(|state| state.start_term);
        let (mut before, mut generation) = (None, Generation(0));
        for part in &plan.parts {
            let mut head = SegmentHead { before: before.or(part.source.head.before), ..part.source.head };
            if head.before != part.source.head.before {
                head.event_times.before_ms = None;
            }
            before = Some(match part.rewrite {
                true => self.write_segment(head, Some(part), Terms { start_term, generation })?,
                false => self.relink(head, part).map_err(self.tree.io(&part.source.path))?,
            });
            generation = part.generation.unwrap_or(generation);
        }
        self.write_segment(SegmentHead { before, ..plan.last }, None, Terms { start_term, generation })
            .map(drop)
    }

    /// Updates the header of an intact segment, and syncs the file, which may just have been restored.
    fn relink(&self, head: SegmentHead, part: &Part) -> io::Result<SegmentEnd> {
        let file = File::options().write(true).open(self.tree.full(&part.source.path))?;
        if head != part.source.head {
            file.write_all_at(&head.encode(), 0)?;
        }
        file.sync_all().map(|()| part.end)
    }

    /// Writes a segment with the intact batches of `part`. A new epoch keeps old pieces and indexes from applying to it.
    fn write_segment(
        &mut self,
        head: SegmentHead,
        part: Option<&Part>,
        terms: Terms,
    ) -> Result<SegmentEnd, InspectError> {
        let path = names::segment(VOLUME, head.key, head.seq);
        let failed = self.tree.io(&path);
        let head = SegmentHead {
            epoch: self.next_epoch(),
            compacted: None,
            event_times: EventTimes::default(),
            ..head
        };
        let file = create_file(&self.partial()).map_err(&failed)?;
        let mut writer = SegmentWriter {
            out: BufWriter::new(&file),
            head,
            written: Scanned::begin(empty_end(&head)),
            terms,
        };
        writer.out.seek(SeekFrom::Start(BLOCK)).map_err(&failed)?;
        if let Some(part) = part {
            self.reader.scan(&part.source, part.end.offset, |batch, _| writer.copy(batch))?;
            writer.skip_to(part.until).map_err(&failed)?;
        }
        let end = writer.finish().map_err(&failed)?;
        self.install(&file, end.byte, &path).map_err(&failed)?;
        Ok(end)
    }

    /// The file that is being written.
    fn partial(&self) -> PathBuf {
        self.aside.with_file_name("partial.tmp")
    }

    /// Moves the partial file to `path`, after setting aside the file that is there.
    fn install(&self, partial: &File, len: u64, path: &DiskPath) -> io::Result<()> {
        partial.set_len(len.next_multiple_of(BLOCK))?;
        partial.sync_all()?;
        if self.reader.exists(path) {
            self.set_aside(path)?;
        }
        create_dirs(&self.tree.full(&path.parent()))?;
        fs::rename(self.partial(), self.tree.full(path))?;
        sync_parent(&self.tree.full(path))
    }

    /// Links a file into this repair's directory, or copies it on a file system without hard links.
    fn set_aside(&self, path: &DiskPath) -> io::Result<()> {
        let (from, to) = (self.tree.full(path), self.aside.join(path.as_str()));
        create_dirs(parent(&to))?;
        fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop))?;
        File::open(&to)?.sync_all()?;
        sync_parent(&to)
    }
}

/// Decides the generation of a skip. In a replica's log, generations are terms, which never decrease.
#[derive(Clone, Copy)]
struct Terms {
    /// `None` if the log is not replicated.
    start_term: Option<Generation>,
    /// The generation of the last intact batch.
    generation: Generation,
}

struct SegmentWriter<'a> {
    out: BufWriter<&'a File>,
    head: SegmentHead,
    written: Scanned,
    terms: Terms,
}

impl SegmentWriter<'_> {
    fn copy(&mut self, batch: &Batch) -> io::Result<()> {
        self.skip_to(batch.head().base)?;
        self.terms.generation = batch.head().generation;
        self.write(&batch.encoded_again(*batch.head(), self.head.epoch))
    }

    fn skip_to(&mut self, end: Offset) -> io::Result<()> {
        while self.written.end.offset < end {
            let base = self.written.end.offset;
            let head = BatchHead {
                kind: BatchKind::Skip,
                base,
                count: u32::try_from(end.0 - base.0).unwrap_or(u32::MAX),
                generation: self
                    .terms
                    .start_term
                    .map_or(Generation(0), |start| start.max(self.terms.generation)),
                lineage: self.head.lineage,
                durable_end: base,
                timestamp_ms: 0,
                producer: None,
                annotated: false,
                kept: None,
            };
            self.write(&Encoder::new(head, self.head.epoch, 0).finish())?;
        }
        Ok(())
    }

    fn write(&mut self, batch: &Batch) -> io::Result<()> {
        self.written.passed(batch, self.written.end.byte + batch.bytes().len() as u64);
        self.out.write_all(batch.bytes())
    }

    fn finish(mut self) -> io::Result<SegmentEnd> {
        self.out.flush()?;
        self.head.size_bytes = size_class(self.written.end.byte, 0, SEGMENT_BYTES_MAX);
        self.out.get_ref().write_all_at(&self.head.encode(), 0)?;
        Ok(self.written.end)
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

fn create_file(path: &Path) -> io::Result<File> {
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    inherit_owner(path).map(|()| file)
}

fn create_dirs(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    create_dirs(parent(path))?;
    DirBuilder::new().mode(0o700).create(path)?;
    inherit_owner(path)?;
    sync_parent(path)
}

/// Gives a file that root created to the owner of its directory, so that the broker's user can open it.
fn inherit_owner(path: &Path) -> io::Result<()> {
    let directory = fs::metadata(parent(path))?;
    if fs::metadata(path)?.uid() == 0 && directory.uid() != 0 {
        lchown(path, Some(directory.uid()), Some(directory.gid()))?;
    }
    Ok(())
}
