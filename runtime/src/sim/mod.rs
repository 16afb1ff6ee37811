//! Deterministic simulations of the network and disks. Scope: one simulation, single-threaded.
//! Owns: a random stream, a network and disks with faults.
//! Invariants: everything here depends only on one `u64` and the calls; nothing reads a clock or the system's
//! randomness. QUIC over it repeats its timing, sizes and losses when `QuicSettings::seed` is fixed; what does not
//! repeat are the bytes TLS generates itself (key shares, nonces, hence all ciphertext) and, with ECDSA keys, the
//! length of the signature by a byte or two. Ed25519 keys keep every length the same.
//! Not here: the order in which a simulated node does its work.

mod disk;
mod net;
mod rng;

pub use disk::{DiskFaults, DiskImage, Fault, OpKind, OpRequest, SimDisk, TraceDisk};
pub use net::{Delivery, Faults, SimNet};
pub use rng::SimRng;
