//! Forwards each job of a queue to another stream exactly once, until its standard input ends. It can share its group
//! with the Node worker in `docs/examples`.
//!
//! With `felix dev` running: `cargo run -p felix-sdk --example relay -- <stream> <group> <next stream>`

use felix_sdk::{Client, Job, PublishError, Publisher};

async fn forward(job: Job, next: Publisher) -> Result<(), PublishError> {
    println!("{}", String::from_utf8_lossy(&job.delivery.payload));
    // The copy has the same id on every attempt, whichever worker runs it.
    next.send_record(&job.forward("next")).await?.await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [stream, group, next] = &Vec::from_iter(std::env::args().skip(1))[..] else {
        return Err("usage: relay STREAM GROUP NEXT".into());
    };
    let client = Client::from_env().await?;
    let next = client.publisher(next.as_str()).open().await?;
    let stop = async { drop(tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await) };
    let worker = client.group(stream.as_str(), group)?.worker().concurrency(4);
    worker
        .on_event(|event| eprintln!("{event:?}"))
        .run_jobs(move |job| forward(job, next.clone()), stop)
        .await?;
    Ok(client.drain().await?)
}
