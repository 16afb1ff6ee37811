//! The `felix-bench` binary.

const COMMIT: &str = git_version::git_version!(args = ["--always", "--exclude=*"], fallback = "");

/// The broker's allocator, so that the sink has the same.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    felix_bench::run(COMMIT)
}
