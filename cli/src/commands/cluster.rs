//! `storctl cluster`: the cluster's name.

use clap::Subcommand;
use stor_api::calls;

use crate::context::Context;
use crate::error::Failure;

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterVerb {
    /// Give the cluster a name, which status, the console and mirrors show; its ID stays the same
    Rename {
        /// New name
        name: String,
    },
}

pub(crate) async fn run(context: &Context, verb: ClusterVerb) -> Result<(), Failure> {
    let ClusterVerb::Rename { name } = verb;
    let renamed = context.send(calls::rename_cluster(&name)).await?;
    context
        .out
        .object(&renamed, |_| format!("cluster renamed to {name}\n"))
}
