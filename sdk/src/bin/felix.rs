//! The `felix` program: see `felix_sdk::cli`.

const COMMIT: &str = git_version::git_version!(args = ["--always", "--exclude=*"], fallback = "");

fn main() -> std::process::ExitCode {
    felix_sdk::cli::run_as(COMMIT)
}
