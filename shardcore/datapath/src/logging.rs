//! Log events of this crate. Scope: one macro.
//! Invariants: targets begin with `felix_shardcore`, because operators' `log_level` filters and log queries match on them.

const CRATE: &str = env!("CARGO_CRATE_NAME");
const TARGET: &str = "felix_shardcore";

/// `tracing::event!` with the module's path in the broker as its target: `log!(WARN, %error, "text")`.
/// An event that has moved since its release keeps its target: `log!(in "host::scrub", WARN, "text")`.
macro_rules! log {
    (in $module:literal, $level:ident, $($event:tt)+) => {
        tracing::event!(target: concat!("felix_shardcore::", $module), tracing::Level::$level, $($event)+)
    };
    ($level:ident, $($event:tt)+) => {{
        use $crate::logging::{target_bytes, target_len, target_text};
        const BYTES: [u8; target_len(module_path!())] = target_bytes(module_path!());
        const TARGET: &str = target_text(&BYTES);
        tracing::event!(target: TARGET, tracing::Level::$level, $($event)+)
    }};
}
pub(crate) use log;

pub const fn target_len(module: &str) -> usize {
    module.len() - CRATE.len() + TARGET.len()
}

pub const fn target_bytes<const LEN: usize>(module: &str) -> [u8; LEN] {
    let mut bytes = [0; LEN];
    let (head, tail) = bytes.split_at_mut(TARGET.len());
    head.copy_from_slice(TARGET.as_bytes());
    tail.copy_from_slice(module.as_bytes().split_at(CRATE.len()).1);
    bytes
}

pub const fn target_text(bytes: &[u8]) -> &str {
    match str::from_utf8(bytes) {
        Ok(text) => text,
        Err(_) => panic!("module paths are UTF-8"),
    }
}
