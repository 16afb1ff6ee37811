//! The `felix` program: see `felix_sdk::cli`.

const COMMIT: &str = git_version::git_version!(args = ["--always", "--exclude=*"], fallback = "");

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    felix_sdk::cli::run_as(COMMIT)
}
