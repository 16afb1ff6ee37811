//! An application that uses the SDK beside another rustls client on `ring`, and without codecs. `.ci/ring` builds and
//! runs it.

use felix_sdk::Compression;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // async-nats makes this call, which panics if rustls has two providers.
    let _ = rustls::ClientConfig::builder();
    tracing_subscriber::fmt().with_max_level(tracing_subscriber::filter::LevelFilter::WARN).init();

    let client = felix_sdk::Client::from_env().await?;
    for (stream, missing) in [("orders", None), ("clicks", Some(Compression::Zstd))] {
        let publisher = client.publisher(stream).open().await?;
        publisher.send("hello".repeat(1_000), None).await?.await?;
        assert_eq!(publisher.missing_codec(), missing);
    }
    Ok(client.drain().await?)
}
