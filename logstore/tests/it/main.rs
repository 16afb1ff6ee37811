//! The integration tests of this crate, linked as one binary to keep builds short.

mod crash;
mod cuts;
mod damage;
mod engine;
mod faults;
mod footprint;
mod format;
mod full;
mod headers;
mod inspect;
mod machine;
mod many;
mod misread;
mod nospace;
mod offsets;
mod packed;
mod pool;
mod real;
mod recreate;
mod sidecars;
mod slots;
mod space;
mod stalls;
mod support;
mod transfer;
