//! Suites that only `make test-long` runs.

mod compaction;
