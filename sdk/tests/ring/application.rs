//! An application that uses the SDK beside another rustls client on `ring`. `.ci/ring` builds and runs it.

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // async-nats makes this call, which panics if rustls has two providers.
    let _ = rustls::ClientConfig::builder();

    let client = felix_sdk::Client::from_env().await?;
    client.publisher("orders").open().await?.send("hello", None).await?.await?;
    Ok(client.drain().await?)
}
