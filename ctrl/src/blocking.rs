//! Runs work that would delay requests on tokio's blocking threads.
//! Invariants: all work goes through one task type, because tokio compiles a whole task harness for each type.

use std::any::Any;

use tokio::task::JoinError;

type Output = Box<dyn Any + Send>;

/// Runs `work` on a blocking thread. If `work` panics, so does the caller.
pub(crate) async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match try_run(work).await {
        Ok(output) => output,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Like [`run`], but returns a panic as an error.
pub(crate) async fn try_run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let erased: Box<dyn FnOnce() -> Output + Send> = Box::new(move || Box::new(work()));
    let output = tokio::task::spawn_blocking(erased).await?;
    Ok(*output.downcast().expect("the output has the type that `work` returns"))
}
