//! Measuring Felix, and starting it for whole-system tests. Scope: one process that is not part of a deployment.
//! Owns: load generators (`load`, `requests`, `agent`), baselines (`sink`, `raw_disk`, `peers`), the comparison engine and
//! its presets (`engine`, `compare`, `gate`), soaks (`soak`), measurements (`measure`, `watch`), saved runs (`campaign`,
//! `report`, `judge`, `sweep`), host checks (`preflight`), local brokers (`cluster`) and a slow network (`link`).
//! Invariants: load and sink speak the client protocol through `felix-wire` over the QUIC driver of `felix-runtime`, so
//! broker and sink are measured with the same client and the same transport; a result names its shape, machine and
//! commit.
//! Not here: tests of one crate (in that crate).

pub mod agent;
pub mod application;
pub mod campaign;
pub mod cluster;
pub mod compare;
pub mod endpoint;
pub mod engine;
pub mod gate;
pub mod judge;
pub mod link;
pub mod load;
pub mod machine;
pub mod measure;
pub mod peers;
pub mod preflight;
pub mod proc;
pub mod raw_disk;
pub mod report;
pub mod requests;
pub mod scrape;
pub mod scratch;
pub mod shape;
pub mod sink;
pub mod soak;
pub mod sweep;
pub mod target;
mod toml_file;
pub mod values;
pub mod volume;
pub mod watch;
