//! Creates and lists a stream and a cache with the current context, then publishes. Needs the `admin` feature.

use felix_sdk::Client;
use felix_sdk::admin::{Admin, NewCache, NewStream};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let admin = Admin::from_env()?;
    admin.create_stream(NewStream::new("invoices").shards(4)).await?;
    admin.create_cache(NewCache::new("customers")).await?;
    for resource in [admin.streams().await?, admin.caches().await?].concat() {
        println!("{} has {} shards", resource.name, resource.shards);
    }

    let publisher = Client::from_env().await?.publisher("invoices").open().await?;
    publisher.send("first", None).await?.await?;
    Ok(())
}
