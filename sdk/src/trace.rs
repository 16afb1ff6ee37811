//! Log output, which the `tracing` feature enables. Never log a token or a payload.

/// `event!(WARN, shard, %error, "message")`, with the field syntax of `tracing::event!`. Without the feature, the
/// arguments are type-checked but not evaluated. quinn already depends on `tracing`, so this adds no dependency.
macro_rules! event {
    ($level:ident, $($fields:tt)+) => {
        if cfg!(feature = "tracing") {
            ::tracing::event!(::tracing::Level::$level, $($fields)+);
        }
    };
}

pub(crate) use event;
