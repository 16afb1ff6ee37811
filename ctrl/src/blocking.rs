//! Runs work that would delay requests on tokio's blocking threads.
//! Invariants: all work goes through one task type, because tokio compiles a whole task harness for each type.

use std::any::Any;

use tokio::task::JoinError;

/// A value without its type, so that the code that passes it on is compiled only once.
pub(crate) struct Erased(Box<dyn Any + Send>);

impl Erased {
    pub(crate) fn new<T: Send + 'static>(value: T) -> Erased {
        Erased(Box::new(value))
    }

    /// Panics unless `T` is the type that was passed to [`Erased::new`].
    pub(crate) fn into_inner<T: 'static>(self) -> T {
        *self.0.downcast().expect("a value is taken out with the type that it had")
    }
}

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
    let erased: Box<dyn FnOnce() -> Erased + Send> = Box::new(move || Erased::new(work()));
    tokio::task::spawn_blocking(erased).await.map(Erased::into_inner)
}
