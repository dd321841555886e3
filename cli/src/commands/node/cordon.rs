//! `storctl node cordon` and `storctl node uncordon`: stop and resume the placement of new replicas on nodes.

use clap::Args;
use stor_api::calls;
use stor_api::objects::Node;

use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;

/// Arguments of `node cordon` and `node uncordon`.
#[derive(Debug, Args)]
pub(crate) struct CordonArgs {
    /// Node names
    #[arg(required = true, value_name = "NAME", add = completion::nodes(), value_parser = parse::existing)]
    names: Vec<String>,
}

pub(super) async fn set_cordoned(context: &Context, args: CordonArgs, cordoned: bool) -> Result<(), Failure> {
    let one = async |context: &Context, name: &String| {
        context
            .out
            .object(&context.send(calls::set_cordoned(name, cordoned)).await?, result)
    };
    context.for_each(&args.names, one).await
}

fn result(node: &Node) -> String {
    let name = &node.name;
    match (node.cordoned, node.leaving) {
        (true, _) => format!("node {name} cordoned\n"),
        (false, None) => format!("node {name} uncordoned\n"),
        (false, Some(_)) => {
            format!("node {name} uncordoned; it gets no replicas until `storctl node undrain {name}`\n")
        }
    }
}

/// The result of `node undrain`, which leaves a cordon in place.
pub(super) fn undrained(node: &Node) -> String {
    let name = &node.name;
    if node.cordoned {
        format!("node {name} undrained; it gets no replicas until `storctl node uncordon {name}`\n")
    } else {
        format!("node {name} accepts replicas again\n")
    }
}
