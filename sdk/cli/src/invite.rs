//! `felix invite`: the token with which a machine runs `felix join`.

use clap::Args;
use felix_control::InviteRequest;
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::Outcome;

use super::commands::cluster::members::InviteArgs;

#[derive(Clone, Debug, Args)]
pub struct InviteMachineArgs {
    /// Name for the machine's broker, such as broker-2. A lost machine's name may be used again
    name: String,
    #[command(flatten)]
    args: InviteArgs,
}

impl InviteMachineArgs {
    pub fn run(self, api: &Api) -> Outcome {
        let request = InviteRequest { node_id: Some(self.name), machine: true, ..InviteRequest::default() };
        self.args.send(api, request, "on the new machine, run `felix join DIR --token-file FILE`")
    }
}
