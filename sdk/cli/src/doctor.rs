//! `felix doctor`: hands over to `felix-broker doctor`, which can load the broker's configuration.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use felix_sdk_tools::failure::Outcome;
use felix_sdk_tools::output::{Format, OutputArgs};
use felix_sdk_tools::settings::TargetArgs;

use super::inspect::hand_over;

#[derive(Clone, Debug, Args)]
#[command(after_help = "Run it as the broker's user. --ca-file verifies the broker's certificate chain.\n\n\
                        Exit status: 0 no problems, 1 warnings or errors, 2 wrong usage or unreadable configuration")]
pub struct DoctorArgs {
    /// The broker's configuration [default: /etc/felix/broker.toml, if it exists] [env: FELIX_BROKER_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print a shell script of the remedies instead of the report; nothing is changed
    #[arg(long)]
    fix_script: bool,
    #[command(flatten)]
    output: OutputArgs,
    /// Flags of felix-broker, such as `--data-dir DIR`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    broker_flags: Vec<OsString>,
}

impl DoctorArgs {
    pub fn run(self, target: TargetArgs) -> Outcome {
        let values = [
            ("--config", self.config.map(OsString::from)),
            ("--ca-file", target.ca_file.map(OsString::from)),
            ("--controlplane-url", target.controlplane_url.map(OsString::from)),
            ("--output", (self.output.output == Format::Json).then(|| "json".into())),
        ];
        let flags = values.into_iter().filter_map(|(flag, value)| Some([flag.into(), value?])).flatten();
        hand_over(
            "doctor",
            flags.chain(self.fix_script.then(|| "--fix-script".into())).chain(self.broker_flags),
        )
    }
}
