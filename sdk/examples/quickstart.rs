//! Publishes a record to `orders`, then consumes the stream as a queue. Needs a running `felix dev`.

use felix_sdk::{Client, Job};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?;

    let publisher = client.publisher("orders").open().await?;
    let receipt = publisher.send("hello", Some("customer-1".into())).await?;
    println!("stored at {:?}", receipt.await?.offset);

    async fn handle(job: Job) -> Result<(), std::str::Utf8Error> {
        println!("{:?}", str::from_utf8(&job.delivery.payload)?);
        Ok(())
    }
    let worker = client.group("orders", "billing")?.worker().concurrency(8);
    worker.run_jobs(handle, std::future::pending()).await?;
    Ok(())
}
