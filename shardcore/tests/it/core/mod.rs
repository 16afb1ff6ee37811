//! Whole cores without sockets or threads, in virtual time.

mod mail;
mod storage;
