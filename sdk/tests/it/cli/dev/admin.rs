//! `Admin` with the real servers of `felix dev`.

use std::time::Duration;

use felix_sdk::admin::{Admin, AdminError, CacheUpdate, NewCache, NewStream, StreamUpdate};
use felix_sdk::{Compression, Credential};

use crate::cli::Dev;

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn streams_and_caches_are_changed_grown_and_deleted() {
    let dev = Dev::start("");
    let text = |name| dev.process.field(name);
    let permission = format!("--permission=tenant.manage:tenant:{}", text("tenant"));
    let key = dev.write("admin.key", dev.run(&format!("key create admin {permission}")).ok());
    let admin = Admin::new(Credential::new(text("controlplane_url"), text("tenant"), key)).unwrap();

    let new = NewStream::new("jobs").durable(true).max_age(HOUR).dedup_window(HOUR);
    assert_eq!(admin.create_stream(new).await.unwrap().dedup_window, Some(HOUR));
    let update = StreamUpdate::new().max_bytes(1 << 30).dedup_window(2 * HOUR).compression(Compression::Lz4);
    let jobs = admin.update_stream("jobs", update).await.unwrap();
    assert_eq!((jobs.max_age, jobs.max_bytes), (Some(HOUR), Some(1 << 30)));
    assert_eq!((jobs.dedup_window, jobs.compression), (Some(2 * HOUR), Compression::Lz4));
    assert_eq!(admin.stream("jobs").await.unwrap(), jobs);
    assert_eq!(admin.update_stream("jobs", StreamUpdate::new().max_age(None)).await.unwrap().max_age, None);

    for _ in 0..2 {
        assert_eq!(admin.grow_stream("jobs", 3).await.unwrap().shards, 3);
    }
    dev.pipe("pub jobs --shard=2", b"new\n").ok();
    assert!(matches!(admin.grow_stream("jobs", 2).await, Err(AdminError::Refused { .. })));

    let cache = admin.create_cache(NewCache::new("sums").dedup_window(HOUR)).await.unwrap();
    let changed = admin.update_cache("sums", CacheUpdate::new().dedup_window(2 * HOUR)).await.unwrap();
    assert_eq!([cache.dedup_window, changed.dedup_window], [Some(HOUR), Some(2 * HOUR)]);

    assert!(matches!(admin.delete_stream("..").await, Err(AdminError::Config(_))));
    admin.delete_stream("jobs").await.unwrap();
    admin.delete_cache("sums").await.unwrap();
    assert!(admin.delete_stream("jobs").await.unwrap_err().is_not_found());
    assert!(admin.delete_cache("sums").await.unwrap_err().is_not_found());
    dev.stop();
}
