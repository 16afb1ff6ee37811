//! The commands that work on a store while no instance runs: `init`, `restore` and `recover`. Each returns what to print.

use std::path::Path;

use felix_control::RandomId;

use crate::catalog::backup::{self, Restored};
use crate::catalog::setup::{self, First};
use crate::process::config::Config;
use crate::store::{MemoryStore, PostgresStore, RaftFiles, SledStore};

/// The errors are only printed.
type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const AFTER_RESTORE: &str = "\
The catalog may lack recent changes, so repeat any deletions, revocations and evictions before you confirm it. `felix cluster adopt` recovers newer streams and caches.
Replicated shards are unavailable until their brokers have reported. `felix cluster health` lists them.
Retention, uploads and the removal of replicas are suspended until you run `felix cluster recovery confirm`.";

/// Creates the catalog of a new cluster, and returns its credentials as JSON.
pub async fn init(
    config: &Config,
    tenant: String,
    node_id: String,
    fsync: Option<String>,
    cluster_settings: Option<&Path>,
) -> Outcome<String> {
    let instance = config.instance(config.bind, Some(config.peer_bind.ok_or("init needs peer_bind")?));
    let settings = config.settings_with_key()?;
    let text = cluster_settings.map(felix_wire::text::read_text).transpose()?;
    let first = First {
        tenant,
        node_id,
        instance,
        fsync,
        settings: serde_json::from_str(text.as_deref().unwrap_or("{}"))?,
    };
    let (rows, initialized) = setup::initialize(&settings, &first)?;
    create(config, &rows).await?;
    Ok(serde_json::to_string(&initialized)?)
}

/// Loads a backup into an empty store.
pub async fn restore(config: &Config, file: &Path) -> Outcome<String> {
    let Restored { rows, cluster_id } = backup::load(file)?;
    create(config, &rows).await?;
    Ok(format!(
        "Restored cluster {cluster_id} into {}. Point the configuration at it, and never start from the old store again.\n\
         {AFTER_RESTORE}\nIf the original cluster is still running, do not confirm: restore with --drill instead.",
        place(config)
    ))
}

/// Loads a backup into an empty store, as a new cluster that cannot change the original's data.
pub async fn drill(config: &Config, file: &Path) -> Outcome<String> {
    let Restored { rows, cluster_id } = backup::load_for_drill(file)?;
    create(config, &rows).await?;
    Ok(format!(
        "Created the drill cluster {cluster_id} in {}. It has the original's tenants, service keys and streams, but no brokers.\n\
         Start it on its own addresses, and invite brokers with empty directories. They only read the original's histories and backups.",
        place(config)
    ))
}

fn place(config: &Config) -> String {
    config.store_folder().map_or_else(|| "PostgreSQL".to_owned(), |path| path.display().to_string())
}

/// Makes a rolled-back database, or with `alone` one member of a Raft group, safe to serve from.
pub async fn recover(config: &Config, alone: bool) -> Outcome<String> {
    if let Some(settings) = config.postgres() {
        let database = PostgresStore::open(&settings).await?;
        let Restored { rows, cluster_id } = backup::prepare(database.export().await?)?;
        database.import(&rows, true).await?;
        return Ok(format!("Recovered cluster {cluster_id}.\n{AFTER_RESTORE}"));
    }
    let directory = config
        .store_folder()
        .filter(|directory| directory.is_dir())
        .ok_or("recover needs an existing data_dir")?;
    let sled = SledStore::open(&directory)?;
    if !RaftFiles::exist(&sled)? {
        return Err(format!(
            "{} does not belong to a Raft member; there is nothing to recover",
            directory.display()
        )
        .into());
    }
    let files = RaftFiles::open(sled, None)?;
    let [term, index] =
        files.last_entry().ok_or("this member never received the catalog; recover from another one")?;
    if !alone {
        return Ok(format!(
            "Member {}: the last entry has term {term} and index {index}.\n\
             If most members are permanently lost, add --alone on the one with the highest term; break ties by the highest index.",
            String::from(RandomId(files.member()))
        ));
    }
    let Restored { rows, cluster_id } = backup::prepare(files.replay()?)?;
    let aside = files.leave(&rows)?;
    Ok(format!(
        "Recovered cluster {cluster_id}. The old Raft files are in {}.\n\
         Start this instance with --storage-backend raft --tls-auto and no join token, then invite new members.\n{AFTER_RESTORE}",
        aside.display()
    ))
}

async fn create(config: &Config, rows: &MemoryStore) -> Outcome<()> {
    match (config.postgres(), config.store_folder()) {
        (Some(settings), _) => Ok(PostgresStore::open(&settings).await?.import(rows, false).await?),
        (_, Some(directory)) => Ok(SledStore::create_from(&directory, rows)?),
        _ => Err("this command needs a durable store; set data_dir or postgres_url".into()),
    }
}
