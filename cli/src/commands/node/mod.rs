//! The `storctl node` commands.

pub(crate) mod check;
mod cordon;
mod drain;
mod ok_to_stop;

use clap::Subcommand;
use stor_api::client::{Client, Filter};
use stor_api::objects::{JoinTokenSpec, MemberRole, Node, NodeChange, NodeKind, NodeSpec, NodeState};
use stor_api::{calls, satellite_command};
use stor_input::address::{self, DATA_PORT};

use crate::commands::volume::{left_behind, tombstones};
use crate::commands::{completion, join_token};
use crate::context::Context;
use crate::duration::ago;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::output::{Format, width};
use crate::parse;

/// Subcommands of `storctl node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeVerb {
    /// Register a node and print the command that starts its satellite
    Create {
        /// Node name
        #[arg(value_parser = parse::node_name)]
        name: String,
        /// Host name or IP address at which other nodes reach this node; add :PORT if replicas are not served on 3371
        address: String,
        /// Register a diskless node, which attaches volumes but has no pools
        #[arg(long)]
        diskless: bool,
        /// Property for placement, such as zone=a; repeatable
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse::property)]
        property: Vec<parse::PropertyList>,
        /// Tenant that owns the diskless node [default: none]
        #[arg(long, add = completion::tenants(), value_parser = parse::existing, requires = "diskless")]
        tenant: Option<String>,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// List nodes
    List,
    /// Show the details of a node
    Describe {
        /// Node name
        #[arg(add = completion::nodes(), value_parser = parse::existing)]
        name: String,
    },
    /// Test the kernel modules, LVM, clocks and data paths of nodes, and print a remedy for each problem
    Check(check::CheckArgs),
    /// Check that stopping a machine would stop no I/O and keep the quorum; exits with 4 otherwise
    OkToStop(ok_to_stop::StopArgs),
    /// Change the address or properties of a node
    Set {
        /// Node name
        #[arg(add = completion::nodes(), value_parser = parse::existing)]
        name: String,
        /// Set a property; `KEY=` removes it; repeatable
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse::property, required_unless_present = "address")]
        property: Vec<parse::PropertyList>,
        /// New host name or IP address
        #[arg(long, value_name = "HOST")]
        address: Option<String>,
    },
    /// Stop placing new replicas on nodes; their replicas and attachments stay
    Cordon(cordon::CordonArgs),
    /// Place new replicas on cordoned nodes again
    Uncordon(cordon::CordonArgs),
    /// Move all replicas off a node and stop placing new replicas on it
    Drain {
        /// Node name
        #[arg(add = completion::nodes(), value_parser = parse::existing)]
        name: String,
    },
    /// Allow replicas to be placed on a node again
    Undrain {
        /// Node names
        #[arg(required = true, value_name = "NAME", add = completion::nodes(), value_parser = parse::existing)]
        names: Vec<String>,
    },
    /// Declare an offline node permanently lost and immediately rebuild its replicas on other nodes
    Lost {
        /// Node name
        #[arg(add = completion::nodes(), value_parser = parse::existing)]
        name: String,
    },
    /// Create a single-use join token for a node's satellite
    Token {
        /// Node name
        #[arg(add = completion::nodes(), value_parser = parse::existing)]
        name: String,
    },
    /// Delete a node that has no pools and no attachments
    Delete {
        /// Node names
        #[arg(required = true, value_name = "NAME", add = completion::nodes(), value_parser = parse::existing)]
        names: Vec<String>,
        /// Delete a permanently lost node together with its empty pools and its pending cleanup of deleted
        /// volumes. Does not apply to a node that is online
        #[arg(long)]
        force: bool,
    },
}

/// Runs a `storctl node` subcommand.
pub(crate) async fn run(context: &Context, verb: NodeVerb) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        NodeVerb::Create {
            name,
            address,
            diskless,
            property,
            tenant,
            if_exists,
        } => {
            let kind = if diskless {
                NodeKind::Diskless
            } else {
                NodeKind::Storage
            };
            let properties = parse::escaped_properties(property)?;
            create(
                context,
                &NodeSpec {
                    name,
                    address,
                    kind,
                    properties,
                    tenant,
                },
                if_exists,
            )
            .await
        }
        NodeVerb::List => context.out.list(
            client.nodes().await?,
            "no nodes found; register one with `storctl node create NAME ADDRESS`",
            table,
        ),
        NodeVerb::Describe { name } => {
            let node = client.node(&name).await?;
            let filter = Filter::node(&name);
            let pending_cleanup = tombstones(client, &filter).await?;
            context.out.object(&node, |node| {
                let mut text = describe(node, jiff::Timestamp::now());
                if !pending_cleanup.is_empty() {
                    let table = left_behind(&pending_cleanup).render(width());
                    text.extend([format!("\nReplicas of deleted volumes, pending removal\n{table}")]);
                }
                text
            })
        }
        NodeVerb::Set {
            name,
            property,
            address,
        } => {
            let update = NodeChange {
                properties: parse::escaped_properties(property)?,
                address,
            };
            set(context, &name, &update).await
        }
        NodeVerb::Check(args) => check::run(context, args).await,
        NodeVerb::OkToStop(args) => ok_to_stop::run(context, args).await,
        NodeVerb::Cordon(args) => cordon::set_cordoned(context, args, true).await,
        NodeVerb::Uncordon(args) => cordon::set_cordoned(context, args, false).await,
        NodeVerb::Drain { name } => drain::evacuate(context, &name, drain::Evacuation::Drain).await,
        NodeVerb::Lost { name } => drain::evacuate(context, &name, drain::Evacuation::Lost).await,
        NodeVerb::Undrain { names } => context.for_each(&names, undrain).await,
        NodeVerb::Token { name } => join_token::create(context, MemberRole::Node, name).await,
        NodeVerb::Delete { names, force } => {
            context
                .for_each(&names, async |context, name| delete(context, name, force).await)
                .await
        }
    }
}

async fn undrain(context: &Context, name: &str) -> Result<(), Failure> {
    let client = &context.client;
    context.send(calls::undrain_node(name)).await?;
    context.out.object(&client.node(name).await?, cordon::undrained)
}

async fn delete(context: &Context, name: &str, force: bool) -> Result<(), Failure> {
    context.send(calls::delete_node(name, force)).await?;
    context.out.report("node", name, "deleted")
}

async fn set(context: &Context, name: &str, update: &NodeChange) -> Result<(), Failure> {
    if update.address.as_deref().and_then(port).is_some() {
        context
            .out
            .remark("only the host is stored; the satellite's --data-listen sets the port");
    }
    let node = context.send(calls::update_node(name, update)).await?;
    context
        .out
        .object(&node, |node| format!("node {} updated\n", node.name))?;
    if let Some((given, served)) = update.address.as_ref().zip(node.data_address.as_ref())
        && let Ok((host, Some(served_port))) = address::host_and_port(served)
        && let new_port = port(given).unwrap_or(served_port)
        && (host, served_port) != (node.address.as_str(), new_port)
    {
        context.out.remark(&format!(
            "the node's replicas are still served at {served}; to use the new address, \
             restart its satellite with {}",
            satellite_command::data_flags(&node.address, new_port)
        ));
    }
    Ok(())
}

async fn create(context: &Context, spec: &NodeSpec, if_exists: IfExists) -> Result<(), Failure> {
    let lookup = context.client.node(&spec.name).await;
    let outcome = match if_exists.check_lookup(&format!("node {}", spec.name), lookup, |_| None)? {
        Some(_) => "is already registered",
        None => "registered",
    };
    let node = context.send(calls::create_node(spec)).await?;
    if node.state != NodeState::New {
        let text = format!(
            "node {0} {outcome}, and has joined; to replace its machine, run `storctl node token {0}`\n",
            node.name
        );
        return context.out.object(&node, |_| text);
    }
    // Create a join token only for table output. Scripts request one separately if they need it.
    let line = match context.out.format {
        Format::Table => {
            start_command(&context.client, &node, port(&spec.address).unwrap_or(DATA_PORT)).await
        }
        Format::Json | Format::Yaml | Format::Name => Some(String::new()),
    };
    context.out.object(&node, |node| {
        format!(
            "node {} {outcome}; run this command on the node:\n\n  {}\n",
            node.name,
            line.as_deref().unwrap_or("stor-satellite run")
        )
    })?;
    if line.is_none() {
        context.out.remark(
            "cannot determine the controller addresses at the moment; specify one with --controller \
             https://HOST:PORT",
        );
    }
    Ok(())
}

/// Builds the command that starts the node's satellite.
async fn start_command(client: &Client, node: &Node, data_port: u16) -> Option<String> {
    // The node is already registered. If a request fails, the caller prints the command without its
    // arguments.
    let controllers = client.controllers().await.ok()?;
    let spec = JoinTokenSpec {
        role: MemberRole::Node,
        name: node.name.clone(),
    };
    let token = client.send(calls::create_join_token(&spec)).await.ok()?;
    (!controllers.is_empty()).then(|| satellite_command::start(node, data_port, &controllers, &token))
}

/// The port that the user gave with a node's address.
fn port(address: &str) -> Option<u16> {
    address::host_and_port(address).ok()?.1
}

/// Formats the node's state, including whether it is cordoned, draining or lost.
fn state_with_evacuation(node: &Node) -> Cell {
    if node.conditions().next().is_none() {
        return Cell::word(node.state_name());
    }
    let words = Vec::from_iter([node.state_name()].into_iter().chain(node.conditions()));
    Cell::new(words.join(", "), Tone::Warn)
}

fn properties(node: &Node) -> String {
    let pairs: Vec<String> = node.properties.iter().map(|(k, v)| format!("{k}={v}")).collect();
    pairs.join(" ")
}

fn transports(node: &Node) -> String {
    let usable: Vec<&str> = node
        .transports
        .iter()
        .filter(|t| t.available)
        .map(|t| t.name.as_str())
        .collect();
    usable.join(" ")
}

fn table(nodes: &[Node]) -> Table {
    table! { node in nodes;
        "NAME" left => node.name.clone(),
        "KIND" left => stor_api::objects::word(&node.kind),
        "STATE" left => state_with_evacuation(node),
        "ADDRESS" left => node.address.clone(),
        "TRANSPORTS" optional => transports(node),
        "VERSION" optional => node.version.clone().unwrap_or_default(),
        "PROPERTIES" optional => properties(node),
    }
}

fn describe(node: &Node, now: jiff::Timestamp) -> String {
    let mut fields = Fields::default();
    fields
        .field("Name", node.name.as_str())
        .field("Kind", stor_api::objects::word(&node.kind))
        .field("State", state_with_evacuation(node))
        .field("Address", node.address.as_str())
        .optional("Replica server", node.data_address.as_deref().unwrap_or_default())
        .optional("Version", node.version.as_deref().unwrap_or_default())
        .optional(
            "Last seen",
            &node.last_seen.as_deref().map_or_default(|t| ago(t, now)),
        )
        .optional(
            "Properties",
            &node
                .properties
                .iter()
                .map(|(k, v)| format!("{k}={v}"))
                .collect::<Vec<_>>()
                .join(
                    "
",
                ),
        );
    let mut text = fields.render();
    if !node.transports.is_empty() {
        let table = table! { transport in &node.transports;
            let usable = if transport.available {
                Cell::new("yes", Tone::Good)
            } else {
                Cell::new("no", Tone::Warn)
            };
            "TRANSPORT" left => transport.name.clone(),
            "USABLE" left => usable,
            "REMEDY" optional => transport.remedy.clone(),
        };
        text.extend([format!("\n{}", table.render(width()))]);
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use stor_api::objects::Transport;

    fn nodes() -> Vec<Node> {
        let node = |name: &str, kind, state| Node {
            drain: None,
            name: name.into(),
            address: "127.0.0.1".into(),
            kind,
            state,
            refusal: None,
            leaving: None,
            properties: BTreeMap::new(),
            data_address: None,
            version: None,
            transports: Vec::new(),
            last_seen: None,
            revision: 3,
            tenant: None,
            cordoned: false,
        };
        let mut s1 = node("s1", NodeKind::Storage, NodeState::Online);
        s1.properties = [
            ("zone".to_owned(), "a".to_owned()),
            ("rack".to_owned(), "2".to_owned()),
        ]
        .into();
        s1.data_address = Some("127.0.0.1:3403".into());
        s1.version = Some("0.1.0".into());
        s1.last_seen = Some("2026-01-01T00:00:00.123456789Z".into());
        s1.transports = vec![
            Transport {
                name: "fuse".into(),
                available: false,
                remedy: "/dev/fuse is missing: load the kernel module with `modprobe fuse`".into(),
            },
            Transport {
                name: "socket".into(),
                available: true,
                remedy: String::new(),
            },
        ];
        vec![
            s1,
            node("k1", NodeKind::Diskless, NodeState::New),
            node("s2", NodeKind::Storage, NodeState::Offline),
        ]
    }

    fn plain(text: &str) -> String {
        anstream::adapter::strip_str(text).to_string()
    }

    #[test]
    fn cordoned_node_is_marked() {
        let mut nodes = nodes();
        nodes[0].cordoned = true;
        assert!(plain(&table(&nodes).render(None)).contains("online, cordoned"));
    }

    #[test]
    fn list_output() {
        insta::assert_snapshot!(plain(&table(&nodes()).render(None)));
    }

    #[test]
    fn describe_output() {
        let now = "2026-01-01T00:00:04Z".parse().unwrap();
        insta::assert_snapshot!(plain(&describe(&nodes()[0], now)));
    }

    #[test]
    fn timestamp_age_uses_a_suitable_unit() {
        let now: jiff::Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        for (time, text) in [
            ("2026-01-01T00:00:01Z", "(now)"),
            ("2025-12-31T23:59:30Z", "(30 s ago)"),
            ("2025-12-31T23:50:00Z", "(10 min ago)"),
            ("2025-12-31T20:00:00Z", "(4 h ago)"),
            ("2025-12-01T00:00:00Z", "(31 days ago)"),
        ] {
            assert!(ago(time, now).ends_with(text), "{time}: {}", ago(time, now));
        }
        assert_eq!(ago("yesterday", now), "yesterday");
    }
}
