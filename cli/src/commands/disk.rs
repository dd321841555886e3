//! The `storctl disk` commands.

use clap::Subcommand;
use stor_api::client::Filter;
use stor_api::objects::Disk;
use stor_api::size;

use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::output::table::{Cell, Table, Tone};
use crate::parse;

/// Subcommands of `storctl disk`.
#[derive(Debug, Subcommand)]
pub(crate) enum DiskVerb {
    /// List block devices, the pools that they belong to, and whether they can be used for one
    List {
        /// Show only the disks of this node
        #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
        node: Option<String>,
    },
}

/// Runs a `storctl disk` subcommand.
pub(crate) async fn run(context: &Context, verb: DiskVerb) -> Result<(), Failure> {
    let DiskVerb::List { node } = verb;
    let disks = context.client.disks(&Filter::new(node, None)).await?;
    context.out.list(
        disks,
        "no disks found: no online node has reported any; a node that has just started is still scanning",
        table,
    )
}

fn table(disks: &[Disk]) -> Table {
    table! { disk in disks;
        let state = if disk.in_use.is_empty() {
            Cell::new("unused", Tone::Good)
        } else {
            Cell::new(disk.in_use.as_str(), Tone::Faint)
        };
        "NODE" left => disk.node.clone(),
        "PATH" left => disk.path.clone(),
        "SIZE" right => size::format(disk.size_bytes),
        "KIND" left => match disk.kind.as_str() {
            "" | "disk" if disk.rotational => "hdd",
            "" | "disk" => "ssd",
            other => other,
        },
        "MODEL" optional => disk.model.clone(),
        "SERIAL" optional => disk.serial.clone(),
        "STATE" left => state,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_output() {
        let disk = |path: &str, rotational, in_use: &str| Disk {
            node: "s1".into(),
            path: path.into(),
            size_bytes: 480_103_981_056,
            model: "SAMSUNG MZ7".into(),
            serial: String::new(),
            rotational,
            in_use: in_use.into(),
            wipeable: false,
            version: String::new(),
            kind: String::new(),
            links: Vec::new(),
            pool: None,
        };
        let text = table(&[
            disk("/dev/sda", false, "has partitions"),
            disk("/dev/sdb", true, ""),
        ])
        .render(None);
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }
}
