//! Log output, which the `tracing` feature enables. Never log a token or a payload.

/// `event!(WARN, shard, %error, "message")`, with the field syntax of `tracing::event!`. Without the feature, the
/// arguments are type-checked but not evaluated. quinn already depends on `tracing`, so this adds no dependency.
macro_rules! event {
    ($level:ident, $($fields:tt)+) => {
        if cfg!(feature = "tracing") {
            const PATH: &[u8] = &$crate::trace::public_path::<{ module_path!().len() - "_client".len() }>(module_path!());
            const TARGET: &str = match std::str::from_utf8(PATH) {
                Ok(target) => target,
                Err(_) => unreachable!(),
            };
            ::tracing::event!(target: TARGET, ::tracing::Level::$level, $($fields)+);
        }
    };
}

pub(crate) use event;

/// Turns `felix_sdk_client::retry` into `felix_sdk::retry`, the target that applications filter by.
pub(crate) const fn public_path<const LEN: usize>(module: &str) -> [u8; LEN] {
    let mut path = [0; LEN];
    let (name, rest) = path.split_at_mut("felix_sdk".len());
    name.copy_from_slice(b"felix_sdk");
    rest.copy_from_slice(module.split_at("felix_sdk_client".len()).1.as_bytes());
    path
}
