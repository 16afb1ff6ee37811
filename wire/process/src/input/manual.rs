//! The subcommands that generate shell completions and man pages, which every binary has.

use std::io::{self, Write};
use std::path::PathBuf;

use clap::{Command, Subcommand};
use clap_complete::Shell;

#[derive(Clone, Debug, Subcommand)]
pub enum Manual {
    /// Print a completion script for a shell
    Completions {
        /// The shell that will load the script
        shell: Shell,
    },
    /// Write a man page for each command
    #[command(hide = true)]
    Man {
        /// An existing directory
        #[arg(long, value_name = "DIR")]
        out_dir: PathBuf,
    },
}

impl Manual {
    /// Generates the script or the pages for `command`.
    ///
    /// # Errors
    /// The output cannot be written. A closed pipe is not an error.
    pub fn run(self, mut command: Command) -> io::Result<()> {
        match self {
            Manual::Man { out_dir } => clap_mangen::generate_to(command, out_dir),
            Manual::Completions { shell } => {
                // The generator panics on a write error, so it writes to memory.
                let (name, mut script) = (command.get_name().to_owned(), Vec::new());
                clap_complete::generate(shell, &mut command, &name, &mut script);
                // Its bash script encodes a hyphen in the binary's name in two ways, so subcommands would not complete.
                let script = String::from_utf8_lossy(&script)
                    .replace(&name.replace('-', "__subcmd__"), &name.replace('-', "__"));
                match io::stdout().write_all(script.as_bytes()) {
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
                    written => written,
                }
            }
        }
    }
}
