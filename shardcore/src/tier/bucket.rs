//! The operations on one store, a directory or a bucket. Scope: one per store, on the tier thread.
//! Invariants: every operation has a deadline, which grows with its bytes; a throttled request is repeated; a write is durable
//! when it returns; an error names the store.
//! Not here: what the objects mean (`archive`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_control::StoreInfo;
use felix_runtime::failpoint;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetResult, ObjectStore, ObjectStoreExt, PutMode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::clouds::{explain, is_throttled, server_of};
use super::config::StoreConfig;
use super::error::{Error, Result};
use super::identity::ID_FILE;
use super::uploads::{SLOW_AFTER, Slot, UploadSettings, Uploads};

/// For a request, or for the next part of a download.
const DEADLINE: Duration = Duration::from_secs(60);
/// The client does not report the progress of an upload, so its deadline assumes this rate.
const UPLOAD_BYTES_PER_SEC_MIN: u64 = 16 << 10;
/// A throttled request is repeated this often, after pauses that double.
const THROTTLED_RETRIES: u32 = 4;
const THROTTLED_PAUSE: Duration = Duration::from_millis(200);
/// A store that completes nothing for this long is reported, well before its operations time out.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Downloads in flight for one store.
pub(crate) const DOWNLOADS_MAX: usize = 8;
/// Operations in flight besides uploads, each of which may take a descriptor. Every shard loads its manifest when a broker starts.
pub(crate) const OPERATIONS_MAX: usize = 24;
/// Larger than anything that a broker writes.
const OBJECT_BYTES_MAX: u64 = 128 << 20;
/// Objects deleted under one deadline.
const DELETES_AT_ONCE: usize = 1_000;
/// Part of an error comes from the server.
const ERROR_CHARS_MAX: usize = 500;

/// One object store, with its concurrency limits and health.
pub(crate) struct Bucket {
    pub name: String,
    location: String,
    region: RefCell<String>,
    directory: Option<PathBuf>,
    /// The host and port of the definition's endpoint.
    endpoint: RefCell<Option<String>>,
    /// A directory has none until its first use.
    client: RefCell<Option<Arc<dyn ObjectStore>>>,
    /// The id in the store, if the control plane knew none.
    pub found_id: RefCell<Option<String>>,
    /// The store has been seen with the cluster's id.
    pub has_id: Cell<bool>,
    /// A missing directory is an error, rather than being created.
    pub must_exist: bool,
    pub uploads: Uploads,
    pub downloads: Semaphore,
    operations: Semaphore,
    /// Each operation in flight holds a clone.
    in_flight: Rc<()>,
    /// Set once the store has passed [`Bucket::check_writes`].
    checked: OnceCell<()>,
    /// One for each process, so a store that cannot delete collects few.
    probe: Path,
    /// When the store last responded or was idle.
    silent_since: Cell<Instant>,
    pub written_bytes: Cell<u64>,
    pub read_bytes: Cell<u64>,
    pub errors: Cell<u64>,
}

impl Bucket {
    pub(crate) fn new(
        StoreConfig { info, definition, client }: StoreConfig,
        uploads: UploadSettings,
    ) -> Bucket {
        Bucket {
            name: info.name,
            location: info.location,
            region: RefCell::new(info.region),
            endpoint: RefCell::new(server_of(&definition)),
            directory: definition.directory,
            client: RefCell::new(client),
            found_id: RefCell::default(),
            has_id: Cell::new(false),
            must_exist: false,
            uploads: Uploads::new(uploads),
            downloads: Semaphore::new(DOWNLOADS_MAX),
            operations: Semaphore::new(OPERATIONS_MAX),
            in_flight: Rc::default(),
            checked: OnceCell::new(),
            probe: Path::from(format!("felix-probe-{:016x}", rand::random::<u64>())),
            silent_since: Cell::new(Instant::now()),
            written_bytes: Cell::new(0),
            read_bytes: Cell::new(0),
            errors: Cell::new(0),
        }
    }

    /// The store, as the control plane lists it.
    pub(crate) fn info(&self) -> StoreInfo {
        StoreInfo {
            name: self.name.clone(),
            region: self.region.borrow().clone(),
            location: self.location.clone(),
        }
    }

    /// Takes another definition of the same place, such as one with new credentials. Operations in flight keep the old one.
    pub(crate) fn redefine(&self, config: StoreConfig) {
        self.region.replace(config.info.region);
        self.endpoint.replace(server_of(&config.definition));
        self.client.replace(config.client);
    }

    /// Names an object for an operator.
    pub(crate) fn describe(&self, path: &Path) -> String {
        format!("{}/{path}", self.location)
    }

    /// An error while operations are in flight and none of them completes.
    pub(crate) fn stall(&self) -> Option<Error> {
        self.is_silent_for(SILENCE_MAX).then(|| self.error("it is not responding"))
    }

    /// Whether operations are in flight, and none has completed for this long.
    pub(crate) fn is_silent_for(&self, time: Duration) -> bool {
        !self.is_idle() && self.silent_since.get().elapsed() > time
    }

    fn is_idle(&self) -> bool {
        Rc::strong_count(&self.in_flight) == 1
    }

    /// `None` if the object does not exist. An oversized object reads as empty, which fails every checksum.
    pub(crate) async fn get(&self, path: &Path) -> Result<Option<Bytes>> {
        let _permit = self.operations.acquire().await;
        self.get_unqueued(path).await
    }

    /// [`Bucket::get`] for a caller that limits its own requests.
    pub(crate) async fn get_unqueued(&self, path: &Path) -> Result<Option<Bytes>> {
        let Some(object) = self.begin_get(path).await? else { return Ok(None) };
        if object.meta.size > OBJECT_BYTES_MAX {
            return Ok(Some(Bytes::new()));
        }
        let (size, mut bytes) = (object.meta.size as usize, Vec::new());
        self.download(object, |chunk| match chunk.len() == size {
            true => bytes = chunk.into(),
            false => {
                bytes.reserve_exact(size.saturating_sub(bytes.len()));
                bytes.extend_from_slice(&chunk);
            }
        })
        .await?;
        Ok(Some(bytes.into()))
    }

    async fn begin_get(&self, path: &Path) -> Result<Option<GetResult>> {
        self.run_unqueued(DEADLINE, async |client| match client.get(path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            object => object.map(Some),
        })
        .await
    }

    /// Passes on the object's bytes. It times out only if they stop arriving.
    async fn download(&self, object: GetResult, mut take: impl FnMut(Bytes)) -> Result<()> {
        // A file's stream has tiny chunks, each read on another thread.
        let mut chunks = match self.directory {
            Some(_) => stream::once(object.bytes()).boxed(),
            None => object.into_stream(),
        };
        while let Some(chunk) = self.within(DEADLINE, chunks.next()).await? {
            let chunk = chunk.map_err(|error| self.unavailable(explain(&error)))?;
            self.read_bytes.update(|sum| sum + chunk.len() as u64);
            take(chunk);
        }
        Ok(())
    }

    /// Returns false if `mode` is `Create` and the object exists.
    pub(crate) async fn put(&self, path: &Path, bytes: Bytes, mode: PutMode) -> Result<bool> {
        let _permit = self.operations.acquire().await;
        let written = self.write(path, bytes, mode).await?;
        self.require_mounted().await.map(|()| written)
    }

    async fn write(&self, path: &Path, bytes: Bytes, mode: PutMode) -> Result<bool> {
        self.require_mounted().await?;
        let put = async |client: &dyn ObjectStore| {
            match client.put_opts(path, bytes.clone().into(), mode.clone().into()).await {
                // The client reports every conflict like this, such as an immutable blob.
                Err(object_store::Error::AlreadyExists { .. }) if mode == PutMode::Create => Ok(false),
                result => result.map(|_| true),
            }
        };
        let len = bytes.len() as u64;
        let written =
            self.run_unqueued(DEADLINE + Duration::from_secs(len / UPLOAD_BYTES_PER_SEC_MIN), put).await?;
        self.written_bytes.update(|sum| sum + len);
        Ok(written)
    }

    /// A write into an empty mount point succeeds, and its file vanishes when the share is mounted again.
    async fn require_mounted(&self) -> Result<()> {
        if self.directory.is_none() || !self.has_id.get() {
            return Ok(());
        }
        let check = |id_file: PathBuf| match id_file.try_exists()? {
            true => Ok(()),
            false => Err(std::io::Error::other(format!("{ID_FILE} is gone; mount the shared directory"))),
        };
        self.within(DEADLINE, self.on_directory(&Path::from(ID_FILE), check)).await?
    }

    /// Checks that the store can fence writers and delete, on a scratch object. Every call checks until one has passed.
    pub(crate) async fn check_writes(&self) -> Result<()> {
        let check = async || {
            let create = async || self.put(&self.probe, "probe\n".into(), PutMode::Create).await;
            create().await?;
            let overwrote = create().await?;
            let deleted = self.delete(vec![self.probe.clone()]).await;
            if overwrote {
                return Err(self.unavailable(
                    "it ignores conditional writes (such as If-None-Match), which Felix needs",
                ));
            }
            let advice = "Felix must be able to delete objects; if an S3 server lacks bulk deletes, set `bulk_delete = false`";
            deleted.map_err(|error| Error::Unavailable(format!("{error}. {advice}")))?;
            match self.get(&self.probe).await? {
                Some(_) => Err(self.unavailable(format!("a deleted object is still there. {advice}"))),
                None => Ok(()),
            }
        };
        self.checked.get_or_try_init(check).await.copied()
    }

    /// Writes an object and reads it back, because some stores ignore checksum headers.
    pub(crate) async fn put_verified(&self, path: &Path, bytes: Bytes) -> Result<()> {
        let _permit = self.operations.acquire().await;
        self.write_and_compare(path, bytes, || {}).await
    }

    /// [`Bucket::put_verified`] for an object of records. Its outcome adjusts the concurrency and the size of objects.
    pub(crate) async fn upload(&self, path: &Path, bytes: Bytes, mut slot: Slot) -> Result<()> {
        let (began, len) = (Instant::now(), bytes.len());
        let result = {
            let mut upload = pin!(self.write_and_compare(path, bytes, || slot.free_buffer()));
            loop {
                match timeout(SLOW_AFTER, &mut upload).await {
                    Ok(result) => break result,
                    Err(_) => self.uploads.slowed(),
                }
            }
        };
        match result {
            Ok(()) => self.uploads.completed(&slot, len, began.elapsed()),
            Err(_) => self.uploads.failed(),
        }
        result
    }

    /// Calls `free` once it holds no copy of the object any more.
    async fn write_and_compare(&self, path: &Path, bytes: Bytes, free: impl FnOnce()) -> Result<()> {
        let (len, crc) = (bytes.len() as u64, crc32c::crc32c(&bytes));
        self.write(path, bytes, PutMode::Overwrite).await?;
        failpoint::hit("tier.written");
        let (object, mut found) =
            (self.begin_get(path).await?.filter(|object| object.meta.size == len), None);
        if let Some(object) = object {
            // A file is read whole.
            if self.directory.is_none() {
                free();
            }
            let found = found.insert(0);
            self.download(object, |chunk| *found = crc32c::crc32c_append(*found, &chunk)).await?;
        }
        if found != Some(crc) {
            return Err(self.unavailable(format!("{path} reads back differently than it was written")));
        }
        self.require_mounted().await
    }

    /// Reads a document that [`to_document`] encoded.
    pub(crate) async fn get_document<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>> {
        let parse = |bytes: Bytes| from_document(&bytes).ok_or_else(|| Error::Corrupt(self.describe(path)));
        self.get(path).await?.map(parse).transpose()
    }

    /// The sorted names of the objects in `dir` that sort after `after`.
    pub(crate) async fn list(&self, dir: &Path, after: &str) -> Result<Vec<String>> {
        let mut names: Vec<String> = self
            .run(async |client| {
                let objects = match after {
                    "" => client.list(Some(dir)),
                    _ => client.list_with_offset(Some(dir), &dir.clone().join(after)),
                };
                objects
                    .map_ok(|object| object.location.filename().unwrap_or_default().to_owned())
                    .try_collect()
                    .await
            })
            .await?;
        // Some servers ignore the offset.
        names.retain(|name| name.as_str() > after);
        names.sort_unstable();
        Ok(names)
    }

    /// The names of the directories in `dir`.
    pub(crate) async fn directories(&self, dir: &Path) -> Result<Vec<String>> {
        let found = self.run(async |client| client.list_with_delimiter(Some(dir)).await).await?;
        Ok(found.common_prefixes.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    /// Objects that do not exist count as deleted.
    pub(crate) async fn delete(&self, paths: Vec<Path>) -> Result<()> {
        for paths in paths.chunks(DELETES_AT_ONCE) {
            // Some stores take a request for each object, and only those that were throttled are repeated.
            let left = RefCell::new(BTreeSet::from_iter(paths));
            self.run(async |client| {
                let paths = Vec::from_iter(left.borrow().iter().map(|path| Ok((*path).clone())));
                let (mut results, mut outcome) = (client.delete_stream(stream::iter(paths).boxed()), Ok(()));
                while let Some(result) = results.next().await {
                    match result {
                        Ok(path) => _ = left.borrow_mut().remove(&path),
                        Err(object_store::Error::NotFound { .. }) => {}
                        Err(error) if is_throttled(&error) => outcome = Err(error),
                        Err(error) => return Err(error),
                    }
                    self.silent_since.set(Instant::now());
                    failpoint::hit("tier.deleted");
                }
                outcome
            })
            .await?;
        }
        Ok(())
    }

    /// The first objects below `dir`, at any depth. Those of one directory are adjacent.
    pub(crate) async fn first_objects(&self, dir: &Path) -> Result<Vec<Path>> {
        self.run(async |client| {
            client.list(Some(dir)).take(DELETES_AT_ONCE).map_ok(|object| object.location).try_collect().await
        })
        .await
    }

    /// Deletes everything in `dir`, and returns whether there was anything.
    pub(crate) async fn delete_all(&self, dir: &Path) -> Result<bool> {
        let mut found = false;
        loop {
            let paths = self.first_objects(dir).await?;
            if paths.is_empty() {
                return self.on_directory(dir, std::fs::remove_dir_all).await.map(|()| found);
            }
            found = true;
            self.delete(paths).await?;
        }
    }

    /// Removes the `name#N` files that writes into a directory leave when they are killed. Listings hide them.
    pub(crate) async fn delete_partial(&self, dir: &Path) -> Result<()> {
        self.on_directory(dir, |dir| {
            let mut partial = std::fs::read_dir(dir)?
                .flatten()
                .filter(|file| file.file_name().to_string_lossy().contains('#'));
            partial.try_for_each(|file| std::fs::remove_file(file.path()))
        })
        .await
    }

    async fn on_directory(&self, dir: &Path, call: fn(PathBuf) -> std::io::Result<()>) -> Result<()> {
        let Some(dir) = self.directory.as_ref().map(|root| root.join(dir.as_ref())) else { return Ok(()) };
        match timeout(DEADLINE, tokio::task::spawn_blocking(move || call(dir))).await {
            Ok(Ok(Err(error))) if error.kind() != ErrorKind::NotFound => Err(self.unavailable(error)),
            Ok(_) => Ok(()),
            Err(_) => Err(self.unavailable("timed out")),
        }
    }

    async fn run<T>(&self, call: impl AsyncFn(&dyn ObjectStore) -> object_store::Result<T>) -> Result<T> {
        let _permit = self.operations.acquire().await;
        self.run_unqueued(DEADLINE, call).await
    }

    /// Repeats a call while the store throttles it. Each attempt gets the `deadline`.
    async fn run_unqueued<T>(
        &self,
        deadline: Duration,
        call: impl AsyncFn(&dyn ObjectStore) -> object_store::Result<T>,
    ) -> Result<T> {
        let known = self.client.borrow().clone();
        let client = match known {
            Some(client) => client,
            None => self.within(DEADLINE, self.open_directory()).await??,
        };
        let mut pauses = (0..THROTTLED_RETRIES).map(|retry| THROTTLED_PAUSE * (1 << retry));
        loop {
            match self.within(deadline, call(&*client)).await? {
                Err(error)
                    if is_throttled(&error)
                        && let Some(pause) = pauses.next() =>
                {
                    self.uploads.failed();
                    sleep(pause.mul_f64(0.5 + rand::random::<f64>())).await;
                }
                result => return result.map_err(|error| self.unavailable(explain(&error))),
            }
        }
    }

    /// Waits for the store, which counts as silent meanwhile.
    async fn within<T>(&self, deadline: Duration, work: impl Future<Output = T>) -> Result<T> {
        if self.is_idle() {
            self.silent_since.set(Instant::now());
        }
        let _in_flight = Rc::clone(&self.in_flight);
        let result = timeout(deadline, work).await.map_err(|_| self.unavailable("timed out"))?;
        self.silent_since.set(Instant::now());
        Ok(result)
    }

    /// Runs at first use, so that a hung network file system does not delay the broker's start.
    async fn open_directory(&self) -> Result<Arc<dyn ObjectStore>> {
        let (root, must_exist) = (self.directory.clone().unwrap_or_default(), self.must_exist);
        let open = move || {
            if must_exist && root.try_exists().is_ok_and(|exists| !exists) {
                return Err(
                    "the directory does not exist; mount it, or create it for the broker's user".to_owned()
                );
            }
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&root)
                .map_err(|error| format!("cannot create the directory: {error}"))?;
            LocalFileSystem::new_with_prefix(root).map_err(|error| error.to_string())
        };
        let opened = tokio::task::spawn_blocking(open).await.map_err(|error| self.unavailable(error))?;
        let client: Arc<dyn ObjectStore> =
            Arc::new(opened.map_err(|why| self.unavailable(why))?.with_fsync(true));
        self.client.replace(Some(Arc::clone(&client)));
        Ok(client)
    }

    pub(crate) fn unavailable(&self, why: impl Display) -> Error {
        self.errors.update(|count| count + 1);
        self.error(why)
    }

    fn error(&self, why: impl Display) -> Error {
        let why: String = why
            .to_string()
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .take(ERROR_CHARS_MAX)
            .collect();
        let endpoint =
            self.endpoint.borrow().as_ref().map(|own| format!(" (endpoint {own})")).unwrap_or_default();
        Error::Unavailable(format!("store `{}` at {}: {why}{endpoint}", self.name, self.location))
    }
}

/// Appends a line with the CRC-32C of `body`.
pub(crate) fn seal(mut body: Vec<u8>) -> Bytes {
    body.extend_from_slice(trailer(&body).as_bytes());
    body.into()
}

/// The body of what [`seal`] returned.
pub(crate) fn unseal(bytes: &[u8]) -> Option<&[u8]> {
    let (body, found) = bytes.split_last_chunk::<10>()?;
    (trailer(body).as_bytes() == found).then_some(body)
}

fn trailer(body: &[u8]) -> String {
    format!("\n{:08x}\n", crc32c::crc32c(body))
}

/// A line of JSON and a line with its checksum.
pub(crate) fn to_document(value: &impl Serialize) -> Bytes {
    seal(serde_json::to_vec(value).expect("documents have string or integer keys"))
}

pub(crate) fn from_document<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(unseal(bytes)?).ok()
}
