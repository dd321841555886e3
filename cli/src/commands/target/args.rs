//! The arguments of `storctl target`, and the requests that they stand for.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use stor_api::objects::{Secret, TargetChange, TargetProtocol, TargetSpec};

use crate::commands::completion;
use crate::commands::remote::access::read_secret_file;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::parse;

/// Subcommands of `storctl target`.
#[derive(Debug, Subcommand)]
pub(crate) enum TargetVerb {
    /// Export a detached volume at a floating address
    Create(CreateArgs),
    /// List targets
    List,
    /// Show the details of a target, and the commands that connect to it
    Describe {
        /// Target name
        #[arg(add = completion::targets(), value_parser = parse::existing)]
        name: String,
        /// Include the secrets of the initiators; needs the role admin
        #[arg(long)]
        show_secrets: bool,
    },
    /// Change the initiators, secrets or nodes of a target
    Set(SetArgs),
    /// Move a target to another gateway; its initiators pause and reconnect
    Move {
        /// Target name
        #[arg(add = completion::targets(), value_parser = parse::existing)]
        name: String,
        /// The new gateway [default: the first spare gateway]
        #[arg(long, value_name = "NODE", add = completion::nodes(), value_parser = parse::existing)]
        to: Option<String>,
    },
    /// Delete a target; its volume is kept
    Delete {
        /// Target names
        #[arg(required = true, value_name = "NAME", add = completion::targets(), value_parser = parse::existing)]
        names: Vec<String>,
        /// Fence the gateway instead of waiting for it
        #[arg(long)]
        force: bool,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Protocol {
    Iscsi,
    #[value(alias = "nvme/tcp")]
    NvmeTcp,
}

/// Arguments of `storctl target create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Target name
    name: String,
    /// The volume to export
    #[arg(long, add = completion::volumes(), value_parser = parse::existing)]
    volume: String,
    /// The protocol of the initiators
    #[arg(long, value_enum, ignore_case = true)]
    protocol: Protocol,
    /// An unused address in a network of the gateways
    #[arg(long, value_name = "IP/PREFIX")]
    address: String,
    /// The IQN or NQN of a host that may connect; repeatable
    #[arg(long, required = true, value_name = "INITIATOR", value_delimiter = ',')]
    allow: Vec<String>,
    /// A node that may be the gateway; repeatable, in order of preference [default: all storage nodes]
    #[arg(long, value_delimiter = ',', add = completion::nodes())]
    node: Vec<String>,
    /// File with the secret of the initiators [default: generate one for each]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Admit initiators by their names alone, which any host can claim
    #[arg(long, conflicts_with = "secret_file")]
    no_auth: bool,
    #[command(flatten)]
    pub(super) if_exists: IfExists,
}

impl CreateArgs {
    pub(super) fn into_request(self) -> Result<TargetSpec, Failure> {
        Ok(TargetSpec {
            name: self.name,
            volume: self.volume,
            address: self.address,
            initiators: self.allow,
            nodes: self.node,
            no_authentication: self.no_auth,
            protocol: match self.protocol {
                Protocol::Iscsi => TargetProtocol::Iscsi,
                Protocol::NvmeTcp => TargetProtocol::NvmeTcp,
            },
            secret: self.secret_file.as_deref().map(read_secret).transpose()?,
        })
    }
}

/// Arguments of `storctl target set`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct SetArgs {
    /// Target name
    #[arg(add = completion::targets(), value_parser = parse::existing)]
    name: String,
    /// Admit this initiator; repeatable
    #[arg(long, group = "change", value_name = "INITIATOR", value_delimiter = ',')]
    allow: Vec<String>,
    /// Remove this initiator; repeatable
    #[arg(long, group = "change", value_name = "INITIATOR", value_delimiter = ',')]
    disallow: Vec<String>,
    /// Give this initiator a new secret; repeatable. An NQN gets it in all its targets
    #[arg(long, group = "change", value_name = "INITIATOR", value_delimiter = ',')]
    rotate_secret: Vec<String>,
    /// File with the secret for --allow and --rotate-secret [default: generate one for each initiator]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Replace the nodes that may be the gateway; repeatable, in order of preference
    #[arg(long, group = "change", value_delimiter = ',', add = completion::nodes())]
    node: Vec<String>,
    /// Let any storage node be the gateway
    #[arg(long, group = "change", conflicts_with = "node")]
    any_node: bool,
}

impl SetArgs {
    /// The target's name, and the change.
    pub(super) fn into_request(self) -> Result<(String, TargetChange), Failure> {
        let change = TargetChange {
            allow: self.allow,
            disallow: self.disallow,
            rotate: self.rotate_secret,
            nodes: (self.any_node || !self.node.is_empty()).then_some(self.node),
            secret: self.secret_file.as_deref().map(read_secret).transpose()?,
        };
        Ok((self.name, change))
    }
}

fn read_secret(path: &Path) -> Result<Secret, Failure> {
    read_secret_file("--secret-file", path).map(Secret)
}
