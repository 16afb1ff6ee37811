//! Rows in PostgreSQL, shared by stateless instances. The holder of a lease is active, and reads from an image in memory.
//! Invariants: safety rests on the epoch and the commit number, not on a clock; every request is a single unnamed
//! statement, so a paused instance holds no lock and transaction poolers work; after a rollback
//! that any instance has noticed, none can take the lease until a recovery.

mod connection;
mod target;

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use felix_control::{Instance, MemberView};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_postgres::types::Type;

use self::connection::Connection;
pub(crate) use self::target::PostgresSettings;
use super::memory::{Image, MemoryStore};
use super::{Batch, CommitError, FORMAT, Key, Role, Row, Store, StoreError, Want};
use crate::access::ca::Authority;
use crate::clock;
use crate::store::row;

const LEASE_POLL: Duration = Duration::from_millis(500);
/// After failures the interval doubles up to this.
const LEASE_POLL_MAX: Duration = Duration::from_secs(2);
const QUICK: Duration = Duration::from_secs(2);
/// For a commit, a page of rows or a whole catalog.
const SLOW: Duration = Duration::from_secs(30);

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS felix_rows (key bytea PRIMARY KEY, version bigint NOT NULL, value bytea NOT NULL);
    CREATE TABLE IF NOT EXISTS felix_instances (
        url text PRIMARY KEY, peer_url text NOT NULL, id text NOT NULL, seen_at timestamptz NOT NULL);
    CREATE TABLE IF NOT EXISTS felix_head (
        single boolean PRIMARY KEY DEFAULT true CHECK (single),
        format bigint NOT NULL DEFAULT 2,
        commit_seq bigint NOT NULL DEFAULT 0,
        epoch bigint NOT NULL DEFAULT 0,
        holder text NOT NULL DEFAULT '',
        peer_url text NOT NULL DEFAULT '',
        expires_at timestamptz NOT NULL DEFAULT '-infinity');
    INSERT INTO felix_head SELECT WHERE NOT EXISTS (SELECT FROM felix_head) ON CONFLICT DO NOTHING";

/// Renews or takes the lease if `$4`, and returns the head. A backend that waits for a lock does not notice that its client
/// has gone, so the statement limits that wait itself; poolers do not keep a session's settings.
const LEASE: &str = "
    WITH bounded AS (
        SELECT set_config('lock_timeout', '2s', true)
    ), seen AS (
        INSERT INTO felix_instances SELECT $3, $2, $1, clock_timestamp() FROM bounded ON CONFLICT (url)
        DO UPDATE SET peer_url = $2, id = $1, seen_at = clock_timestamp()
    ), taken AS (
        UPDATE felix_head
        SET epoch = epoch + (holder <> $1)::int, holder = $1, peer_url = $2, expires_at = clock_timestamp() + '3 s'
        WHERE $4 AND (holder = $1 OR expires_at < clock_timestamp()) AND EXISTS (SELECT FROM bounded)
        RETURNING *
    )
    SELECT * FROM taken UNION ALL SELECT * FROM felix_head WHERE NOT EXISTS (SELECT FROM taken)";

/// Writes rows as commit `$3`, if the epoch is `$1` and the last commit is `$2`.
const COMMIT: &str = "
    WITH bounded AS (
        SELECT set_config('lock_timeout', '30s', true)
    ), head AS (
        UPDATE felix_head SET commit_seq = $3 FROM bounded WHERE epoch = $1 AND commit_seq = $2 RETURNING commit_seq
    ), deleted AS (
        DELETE FROM felix_rows WHERE key = ANY ($4) AND EXISTS (SELECT FROM head)
    ), written AS (
        INSERT INTO felix_rows SELECT key, commit_seq, value FROM unnest($5, $6) AS new (key, value), head
        ON CONFLICT (key) DO UPDATE SET version = excluded.version, value = excluded.value
    )
    SELECT commit_seq FROM head";

/// The prefix of a lease holder that records a rollback.
const ROLLED_BACK: &str = "the database went back";
/// Deposes the active instance, and gives the lease to `$1` forever. That also stops the instances of older releases.
const BLOCK: &str =
    "UPDATE felix_head SET epoch = epoch + 1, holder = $1, peer_url = '', expires_at = 'infinity'";
const UNBLOCK: &str =
    "UPDATE felix_head SET holder = '', expires_at = '-infinity' WHERE expires_at = 'infinity'";

/// One instance's access to the database.
pub(crate) struct PostgresStore {
    pub(super) role: watch::Sender<Role>,
    id: String,
    /// Separate, so that a large commit does not delay the lease.
    control: Connection,
    data: Connection,
    /// The highest commit number seen. A lower one means that the database was rolled back.
    highest: AtomicI64,
    resigned: AtomicBool,
    pub(super) runtime: Handle,
}

/// The database's current epoch and commit number.
#[derive(Clone, Copy)]
struct Head {
    epoch: i64,
    commit: i64,
}

impl PostgresStore {
    /// Connects, and creates the tables if they are missing. Connections run on the current runtime.
    pub(crate) async fn open(settings: &PostgresSettings) -> Result<Arc<PostgresStore>, StoreError> {
        let store = PostgresStore {
            role: watch::Sender::new(Role::Unknown),
            id: felix_control::RandomId(rand::random()).into(),
            control: Connection::new(settings)?,
            data: Connection::new(settings)?,
            highest: AtomicI64::new(0),
            resigned: AtomicBool::new(false),
            runtime: Handle::current(),
        };
        // Instances that create the tables at the same moment conflict.
        if store.data.script(SCHEMA).await.is_err() {
            store.data.script(SCHEMA).await.map_err(|error| StoreError::Open(connection::reason(error)))?;
        }
        store.head().await?;
        Ok(Arc::new(store))
    }

    /// Competes for the lease until the runtime ends.
    pub(crate) fn start(self: &Arc<Self>, instance: Instance) {
        let store = Arc::clone(self);
        self.runtime.spawn(async move {
            let (mut failing, mut pause) = (false, LEASE_POLL);
            loop {
                let role = store.poll_lease(&instance).await;
                if let Err(error) = &role
                    && !failing
                {
                    tracing::warn!(%error, "cannot reach PostgreSQL");
                }
                pause = if failing && role.is_err() { (2 * pause).min(LEASE_POLL_MAX) } else { LEASE_POLL };
                failing = role.is_err();
                // After a failure the role stands, since each request confirms it anyway.
                if let Ok(role) = role {
                    store.role.send_if_modified(|old| std::mem::replace(old, role.clone()) != role);
                }
                tokio::time::sleep(pause).await;
            }
        });
    }

    async fn poll_lease(&self, instance: &Instance) -> Result<Role, StoreError> {
        let (highest, competes) = (self.highest.load(SeqCst), !self.resigned.load(SeqCst));
        let texts = [&self.id, &instance.peer_url, &instance.url];
        let params = [
            (texts[0] as _, Type::TEXT),
            (texts[1] as _, Type::TEXT),
            (texts[2] as _, Type::TEXT),
            (&competes as _, Type::BOOL),
        ];
        let head = self.control.one(LEASE, &params, QUICK).await?;
        let commit = self.note_commit(head.get("commit_seq"));
        Ok(match head.get::<_, &str>("holder") {
            holder if holder.starts_with(ROLLED_BACK) => needs_recovery(holder),
            _ if commit < highest => {
                // Only this process knows, so it must not exit before the database does.
                let holder = format!("{ROLLED_BACK} from commit {highest} to {commit}");
                self.control.query(BLOCK, &[(&holder, Type::TEXT)], QUICK).await?;
                needs_recovery(&holder)
            }
            "" => Role::Unknown,
            holder if holder != self.id => Role::Standby(head.get("peer_url")),
            _ if self.resigned.load(SeqCst) => Role::Unknown,
            _ => Role::Active(head.get::<_, i64>("epoch").cast_unsigned()),
        })
    }

    fn note_commit(&self, commit: i64) -> i64 {
        self.highest.fetch_max(commit, SeqCst);
        commit
    }

    async fn head(&self) -> Result<Head, StoreError> {
        let head = self.control.one("SELECT format, epoch, commit_seq FROM felix_head", &[], QUICK).await?;
        match u32::try_from(head.get::<_, i64>(0)).unwrap_or(u32::MAX) {
            found if found > FORMAT => Err(StoreError::NewerFormat { found, known: FORMAT }),
            _ => Ok(Head { epoch: head.get(1), commit: head.get(2) }),
        }
    }

    pub(super) async fn is_active(&self, epoch: u64) -> bool {
        self.head().await.is_ok_and(|head| head.epoch.cast_unsigned() == epoch)
    }

    pub(super) async fn activate(self: &Arc<Self>, epoch: u64) -> Result<Arc<dyn Store>, StoreError> {
        let highest = self.highest.load(SeqCst);
        let (head, rows) = self.load().await?;
        if head.epoch.cast_unsigned() != epoch || head.commit < highest {
            return Err(deposed());
        }
        Ok(Arc::new(Session { store: Arc::clone(self), rows, head: Mutex::new(Some(head)) }))
    }

    /// Reads every row. If another instance commits meanwhile, the next commit at this head fails.
    async fn load(&self) -> Result<(Head, MemoryStore), StoreError> {
        let head = self.head().await?;
        let mut image = Image { version: head.commit.cast_unsigned(), ..Image::default() };
        loop {
            let after = image.rows.last_key_value().map_or(Vec::new(), |(key, _)| key.clone());
            let page = "SELECT key, version, value FROM felix_rows WHERE key > $1 ORDER BY key LIMIT 10000";
            let rows = self.data.query(page, &[(&after, Type::BYTEA)], SLOW).await?;
            if rows.is_empty() {
                return Ok((head, image.into()));
            }
            let row = |row: &tokio_postgres::Row| Row {
                version: row.get::<_, i64>(1).cast_unsigned(),
                value: row.get::<_, &[u8]>(2).into(),
            };
            image.rows.extend(rows.iter().map(|found| (found.get(0), row(found))));
        }
    }

    async fn commit(&self, head: Head, number: i64, batch: &Batch) -> Result<(), StoreError> {
        let deleted =
            Vec::from_iter(batch.writes.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| &key[..]));
        let (keys, values): (Vec<&[u8]>, Vec<&[u8]>) =
            batch.writes.iter().filter_map(|(key, value)| Some((&key[..], value.as_deref()?))).unzip();
        let numbers = [&head.epoch, &head.commit, &number].map(|number| (number as _, Type::INT8));
        let params =
            [numbers, [&deleted, &keys, &values].map(|list| (list as _, Type::BYTEA_ARRAY))].concat();
        let committed = self.data.query(COMMIT, &params, SLOW).await?;
        committed.first().map(|row| _ = self.note_commit(row.get(0))).ok_or_else(deposed)
    }

    /// Whether the database has never held a catalog.
    pub(crate) async fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.head().await?.commit == 0)
    }

    /// Every row, for a recovery.
    pub(crate) async fn export(&self) -> Result<MemoryStore, StoreError> {
        Ok(self.load().await?.1)
    }

    /// Stores a whole catalog. Only `overwrite` allows that in a database that has one.
    pub(crate) async fn import(&self, source: &MemoryStore, overwrite: bool) -> Result<(), StoreError> {
        let (head, old) = self.load().await?;
        if head.commit > 0 && !overwrite {
            return Err(StoreError::Open(
                "the database already holds a catalog; use an empty one".to_owned(),
            ));
        }
        let number = clock::wall_micros().cast_signed().max(head.commit + 1);
        self.commit(head, number, &source.replacing(&old)).await?;
        self.data.query(UNBLOCK, &[], SLOW).await.map(drop)
    }

    pub(super) async fn resign(&self) -> bool {
        let has_others =
            |members: Vec<MemberView>| members.iter().any(|member| member.reachable && member.id != self.id);
        if !self.members().await.is_ok_and(has_others) {
            return false;
        }
        self.resigned.store(true, SeqCst);
        // If this fails, the lease expires.
        let release = "UPDATE felix_head SET holder = '', expires_at = '-infinity' WHERE holder = $1";
        _ = self.control.query(release, &[(&self.id, Type::TEXT)], QUICK).await;
        self.role.send_replace(Role::Unknown);
        true
    }

    pub(super) async fn authority(&self) -> Result<Option<Authority>, StoreError> {
        let found = "SELECT value FROM felix_rows WHERE key = $1";
        let rows = self.control.query(found, &[(&row::authority(), Type::BYTEA)], QUICK).await?;
        let parsed = rows.first().map(|row| serde_json::from_slice(row.get(0))).transpose();
        parsed.map_err(|error| StoreError::Damaged(error.to_string()))
    }

    /// An instance that has been gone for a day is no longer listed.
    pub(super) async fn members(&self) -> Result<Vec<MemberView>, StoreError> {
        let all = "
            WITH gone AS (DELETE FROM felix_instances WHERE seen_at < now() - interval '1 day')
            SELECT id, url, own.peer_url, id = holder, seen_at > now() - interval '3 s'
            FROM felix_instances own, felix_head ORDER BY url";
        let view = |row: &tokio_postgres::Row| MemberView {
            id: row.get(0),
            instance: Instance { url: row.get(1), peer_url: row.get(2) },
            role: if row.get(3) { "active" } else { "standby" }.to_owned(),
            reachable: row.get(4),
            lag: None,
        };
        Ok(self.control.query(all, &[], QUICK).await?.iter().map(view).collect())
    }

    pub(super) async fn forget(&self, instance: &Instance) -> Result<(), StoreError> {
        self.control
            .query("DELETE FROM felix_instances WHERE url = $1", &[(&instance.url, Type::TEXT)], QUICK)
            .await
            .map(drop)
    }
}

fn needs_recovery(why: &str) -> Role {
    Role::Failed(format!("{why}; stop all instances and run `felix-ctrl recover`"))
}

fn deposed() -> StoreError {
    StoreError::Unavailable("another instance has taken over".to_owned())
}

/// The store during one period of being active.
struct Session {
    store: Arc<PostgresStore>,
    rows: MemoryStore,
    /// `None` after a failed commit.
    head: Mutex<Option<Head>>,
}

impl Store for Session {
    fn read(&self, wants: &[Want]) -> Result<Vec<Vec<(Key, Row)>>, StoreError> {
        self.rows.read(wants)
    }

    fn commit(&self, batch: &Batch) -> Result<(), CommitError> {
        let mut current = self.head.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.rows.image().holds(batch) {
            return Err(CommitError::Conflict);
        }
        let head = current.take().ok_or_else(deposed)?;
        self.store.runtime.block_on(self.store.commit(head, head.commit + 1, batch))?;
        *current = Some(Head { commit: head.commit + 1, ..head });
        self.rows.commit(batch)
    }
}
