//! `felix store`: the object stores that the brokers are configured with.

use clap::Subcommand;
use felix_control::StoreView;

use super::{Api, Context, Format, Outcome, OutputArgs, joined, or_dash, remark};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List the stores, and the running brokers that have them
    Ls(#[command(flatten)] OutputArgs),
}

impl Verb {
    /// # Errors
    /// The control plane's error.
    pub fn run(self, context: &Context) -> Outcome {
        let stores: Vec<StoreView> = Api::of(&context.settings)?.list(&["v1", "stores"], "")?;
        if stores.is_empty() && context.format == Format::Table {
            remark(
                "no running broker has a store; define one with `felix cluster set`, as backup_dir or offload_stores",
            );
        }
        context.format.rows(&stores, &["STORE", "REGION", "LOCATION", "BROKERS"], |store| {
            let location = or_dash(store.location.as_ref());
            vec![store.name.clone(), store.region.clone(), location, joined(&store.brokers)]
        })
    }
}
