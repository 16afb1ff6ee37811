//! The operations on one store, a directory or S3. Scope: one per store, on the tier thread.
//! Invariants: every operation has a deadline; a write is durable when it returns; an error names the store.
//! Not here: what the objects mean (`archive`).

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_runtime::failpoint;
use felix_wire::control::StoreInfo;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;

use super::config::StoreConfig;
use super::error::{Error, Result};
use super::identity::ID_FILE;
use super::uploads::{Slot, UploadSettings, Uploads};

const DEADLINE: Duration = Duration::from_secs(60);
/// A store that completes nothing for this long is reported, well before its operations time out.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Downloads in flight for one store.
pub const DOWNLOADS_MAX: usize = 8;
/// Operations in flight besides uploads, each of which may take a descriptor. Every shard loads its manifest when a broker starts.
const OPERATIONS_MAX: usize = 24;
/// Larger than anything that a broker writes.
const OBJECT_BYTES_MAX: u64 = 128 << 20;
/// Objects deleted under one deadline.
const DELETES_AT_ONCE: usize = 1_000;
/// Part of an error comes from the server.
const ERROR_CHARS_MAX: usize = 500;

/// One object store, with its concurrency limits and health.
pub struct Bucket {
    pub name: String,
    location: String,
    region: RefCell<String>,
    directory: Option<PathBuf>,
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
    pub fn new(StoreConfig { info, definition, client }: StoreConfig, uploads: UploadSettings) -> Bucket {
        Bucket {
            name: info.name,
            location: info.location,
            region: RefCell::new(info.region),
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
    pub fn info(&self) -> StoreInfo {
        StoreInfo {
            name: self.name.clone(),
            region: self.region.borrow().clone(),
            location: self.location.clone(),
        }
    }

    /// Takes another definition of the same place, such as one with new credentials. Operations in flight keep the old one.
    pub fn redefine(&self, config: StoreConfig) {
        self.region.replace(config.info.region);
        self.client.replace(config.client);
    }

    /// Names an object for an operator.
    pub fn describe(&self, path: &Path) -> String {
        format!("{}/{path}", self.location)
    }

    /// An error while operations are in flight and none of them completes.
    pub fn stall(&self) -> Option<Error> {
        self.is_silent_for(SILENCE_MAX).then(|| self.error("it is not responding"))
    }

    /// Whether operations are in flight, and none has completed for this long.
    pub fn is_silent_for(&self, time: Duration) -> bool {
        !self.is_idle() && self.silent_since.get().elapsed() > time
    }

    fn is_idle(&self) -> bool {
        Rc::strong_count(&self.in_flight) == 1
    }

    /// `None` if the object does not exist. An oversized object reads as empty, which fails every checksum.
    pub async fn get(&self, path: &Path) -> Result<Option<Bytes>> {
        let _permit = self.operations.acquire().await;
        self.get_unqueued(path).await
    }

    /// [`Bucket::get`] for a caller that limits its own requests.
    pub async fn get_unqueued(&self, path: &Path) -> Result<Option<Bytes>> {
        let bytes = self
            .run_unqueued(async |client| match client.get(path).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                Ok(object) if object.meta.size > OBJECT_BYTES_MAX => Ok(Some(Bytes::new())),
                object => object?.bytes().await.map(Some),
            })
            .await?;
        self.read_bytes.update(|sum| sum + bytes.as_ref().map_or(0, |bytes| bytes.len() as u64));
        Ok(bytes)
    }

    /// Returns false if `mode` is `Create` and the object exists.
    pub async fn put(&self, path: &Path, bytes: Bytes, mode: PutMode) -> Result<bool> {
        let len = bytes.len() as u64;
        self.require_mounted().await?;
        let written = self
            .run(async |client| match client.put_opts(path, bytes.into(), mode.into()).await {
                Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
                result => result.map(|_| true),
            })
            .await?;
        self.written_bytes.update(|sum| sum + len);
        self.require_mounted().await.map(|()| written)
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
        self.run_unqueued(async |_| Ok(self.on_directory(&Path::from(ID_FILE), check).await)).await?
    }

    /// Checks that the store can fence writers and delete, on a scratch object. Every call checks until one has passed.
    pub async fn check_writes(&self) -> Result<()> {
        let check = async || {
            let create = async || self.put(&self.probe, "probe\n".into(), PutMode::Create).await;
            create().await?;
            let overwrote = create().await?;
            let deleted = self.delete(vec![self.probe.clone()]).await;
            if overwrote {
                return Err(
                    self.unavailable("it ignores conditional writes (If-None-Match), which Felix needs")
                );
            }
            let advice = "Felix must be able to delete objects; if the server lacks bulk deletes, set `bulk_delete = false`";
            deleted.map_err(|error| Error::Unavailable(format!("{error}. {advice}")))?;
            match self.get(&self.probe).await? {
                Some(_) => Err(self.unavailable(format!("a deleted object is still there. {advice}"))),
                None => Ok(()),
            }
        };
        self.checked.get_or_try_init(check).await.copied()
    }

    /// Writes an object and reads it back, because some stores ignore checksum headers.
    pub async fn put_verified(&self, path: &Path, bytes: Bytes) -> Result<()> {
        let _permit = self.operations.acquire().await;
        self.write_and_compare(path, bytes, || {}).await
    }

    /// [`Bucket::put_verified`] for an object of records. Its outcome adjusts the concurrency.
    pub async fn upload(&self, path: &Path, bytes: Bytes, mut slot: Slot) -> Result<()> {
        let (began, len) = (Instant::now(), bytes.len());
        let result = self.write_and_compare(path, bytes, || slot.free_buffer()).await;
        match result {
            Ok(()) => self.uploads.completed(&slot, len, began.elapsed()),
            Err(_) => self.uploads.failed(),
        }
        result
    }

    /// Calls `free` once it holds no copy of the object any more.
    async fn write_and_compare(&self, path: &Path, bytes: Bytes, free: impl FnOnce()) -> Result<()> {
        let (len, crc) = (bytes.len() as u64, crc32c::crc32c(&bytes));
        self.require_mounted().await?;
        self.run_unqueued(async |client| client.put(path, bytes.into()).await).await?;
        self.written_bytes.update(|sum| sum + len);
        failpoint::hit("tier.written");
        let read_back = async |client: &dyn ObjectStore| {
            let object = match client.get(path).await {
                Err(object_store::Error::NotFound { .. }) => return Ok(None),
                Ok(object) if object.meta.size != len => return Ok(None),
                object => object?,
            };
            // A file's stream has tiny chunks, each read on another thread.
            if self.directory.is_some() {
                return Ok(Some(crc32c::crc32c(&object.bytes().await?)));
            }
            free();
            let add = async |crc, chunk: Bytes| Ok(crc32c::crc32c_append(crc, &chunk));
            object.into_stream().try_fold(0, add).await.map(Some)
        };
        if self.run_unqueued(read_back).await? != Some(crc) {
            return Err(self.unavailable(format!("{path} reads back differently than it was written")));
        }
        self.read_bytes.update(|sum| sum + len);
        self.require_mounted().await
    }

    /// Reads a document that [`to_document`] encoded.
    pub async fn get_document<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>> {
        let parse = |bytes: Bytes| from_document(&bytes).ok_or_else(|| Error::Corrupt(self.describe(path)));
        self.get(path).await?.map(parse).transpose()
    }

    /// The sorted names of the objects in `dir` that sort after `after`.
    pub async fn list(&self, dir: &Path, after: &str) -> Result<Vec<String>> {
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
        names.sort_unstable();
        Ok(names)
    }

    /// The names of the directories in `dir`.
    pub async fn directories(&self, dir: &Path) -> Result<Vec<String>> {
        let found = self.run(async |client| client.list_with_delimiter(Some(dir)).await).await?;
        Ok(found.common_prefixes.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    /// Objects that do not exist count as deleted.
    pub async fn delete(&self, paths: Vec<Path>) -> Result<()> {
        for paths in paths.chunks(DELETES_AT_ONCE) {
            self.run(async |client| {
                let mut results = client.delete_stream(stream::iter(paths.to_vec()).map(Ok).boxed());
                while let Some(result) = results.next().await {
                    if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                        result?;
                    }
                    failpoint::hit("tier.deleted");
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Deletes everything in `dir`, and returns whether there was anything.
    pub async fn delete_all(&self, dir: &Path) -> Result<bool> {
        let mut found = false;
        loop {
            let some = async |client: &dyn ObjectStore| {
                client
                    .list(Some(dir))
                    .take(DELETES_AT_ONCE)
                    .map_ok(|object| object.location)
                    .try_collect()
                    .await
            };
            let paths: Vec<Path> = self.run(some).await?;
            if paths.is_empty() {
                return self.on_directory(dir, std::fs::remove_dir_all).await.map(|()| found);
            }
            found = true;
            self.delete(paths).await?;
        }
    }

    /// Removes the `name#N` files that writes into a directory leave when they are killed. Listings hide them.
    pub async fn delete_partial(&self, dir: &Path) -> Result<()> {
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
        match tokio::time::timeout(DEADLINE, tokio::task::spawn_blocking(move || call(dir))).await {
            Ok(Ok(Err(error))) if error.kind() != ErrorKind::NotFound => Err(self.unavailable(error)),
            Ok(_) => Ok(()),
            Err(_) => Err(self.unavailable("timed out")),
        }
    }

    async fn run<T>(&self, call: impl AsyncFnOnce(&dyn ObjectStore) -> object_store::Result<T>) -> Result<T> {
        let _permit = self.operations.acquire().await;
        self.run_unqueued(call).await
    }

    async fn run_unqueued<T>(
        &self,
        call: impl AsyncFnOnce(&dyn ObjectStore) -> object_store::Result<T>,
    ) -> Result<T> {
        if self.is_idle() {
            self.silent_since.set(Instant::now());
        }
        let _in_flight = Rc::clone(&self.in_flight);
        let work = async {
            let known = self.client.borrow().clone();
            let client = match known {
                Some(client) => client,
                None => self.open_directory().await?,
            };
            let result = call(&*client).await;
            self.silent_since.set(Instant::now());
            result.map_err(|error| self.unavailable(explain(&error)))
        };
        tokio::time::timeout(DEADLINE, work).await.unwrap_or_else(|_| Err(self.unavailable("timed out")))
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

    pub fn unavailable(&self, why: impl Display) -> Error {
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
        Error::Unavailable(format!("store `{}` at {}: {why}", self.name, self.location))
    }
}

/// The root cause, without the request's URL and the XML around an S3 error. The client has no typed error for a denied listing.
fn explain(error: &(dyn std::error::Error + 'static)) -> String {
    let cause =
        std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error).to_string();
    let Some((_, response)) = cause.split_once("status code: ") else { return cause };
    let element = |name: &str| Some(response.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let parts: Vec<&str> =
        [response.split(':').next(), element("Code"), element("Message")].into_iter().flatten().collect();
    let advice = if element("Code") == Some("InvalidObjectState") {
        "the bucket has archived the object; restore it, and remove the lifecycle rule: "
    } else if response.starts_with("401") || response.starts_with("403") {
        "access denied; check the credentials in offload_stores: "
    } else {
        ""
    };
    format!("{advice}{}", parts.join(": "))
}

/// Appends a line with the CRC-32C of `body`.
pub fn seal(mut body: Vec<u8>) -> Bytes {
    body.extend_from_slice(trailer(&body).as_bytes());
    body.into()
}

/// The body of what [`seal`] returned.
pub fn unseal(bytes: &[u8]) -> Option<&[u8]> {
    let (body, found) = bytes.split_last_chunk::<10>()?;
    (trailer(body).as_bytes() == found).then_some(body)
}

fn trailer(body: &[u8]) -> String {
    format!("\n{:08x}\n", crc32c::crc32c(body))
}

/// A line of JSON and a line with its checksum.
pub fn to_document(value: &impl Serialize) -> Bytes {
    seal(serde_json::to_vec(value).expect("documents have string or integer keys"))
}

pub fn from_document<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(unseal(bytes)?).ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_archived_object_is_not_blamed_on_the_credentials() {
        let explain = |code: &str| {
            let body = format!("status code: 403 Forbidden: <Error><Code>{code}</Code></Error>");
            super::explain(&std::io::Error::other(body))
        };
        assert!(explain("InvalidObjectState").starts_with("the bucket has archived the object"));
        assert!(explain("AccessDenied").starts_with("access denied"));
    }
}
