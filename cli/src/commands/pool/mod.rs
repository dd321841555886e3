//! The `storctl pool` commands.

mod check;
mod discover;
mod extend;
mod replace;
mod several_nodes;
mod wipe;

use clap::{Args, Subcommand};
use stor_api::client::Error;
use stor_api::objects::{Pool, PoolChange, PoolSpec, PoolState};
use stor_api::{calls, size};
use stor_client::settings::Kind;

use crate::commands::completion;
use crate::commands::settings::{ChangedSettings, NewSettings, Object};
use crate::context::Context;
use crate::duration::rounded;
use crate::error::{Exit, Failure};
use crate::output::Done;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::parse;
use crate::wait::{self, GoalState};

impl Object for Pool {
    const KIND: Kind = Kind::Pool;
}

/// Subcommands of `storctl pool`.
#[derive(Debug, Subcommand)]
pub(crate) enum PoolVerb {
    /// Create a pool on one or more nodes; for placement, pools with the same name on different nodes form one pool
    Create {
        /// Pool name; with --discover, the prefix of the pool names
        #[arg(value_parser = parse::pool_name, required_unless_present = "discover")]
        name: Option<String>,
        /// Nodes on which to create the pool, comma-separated or repeated
        #[arg(long, required_unless_present = "all_nodes", value_delimiter = ',', add = completion::nodes(), value_parser = parse::existing)]
        node: Vec<String>,
        /// Create the pool on every storage node that is not drained or lost; repeat it for new nodes
        #[arg(long, conflicts_with = "node")]
        all_nodes: bool,
        #[command(flatten)]
        backing: Backing,
        #[command(flatten)]
        settings: NewSettings<Pool>,
    },
    /// List pools, one row per node
    List,
    /// Show the details of a pool, on one node or on all nodes
    Describe {
        /// Pool name
        #[arg(add = completion::pools(), value_parser = parse::existing)]
        name: String,
        /// Show only the pool on this node
        #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
        node: Option<String>,
    },
    /// Change the settings of a pool on one node
    Set {
        /// Pool name
        #[arg(add = completion::pools(), value_parser = parse::existing)]
        name: String,
        /// Node that has the pool
        #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
        node: String,
        #[command(flatten)]
        settings: ChangedSettings<Pool>,
    },
    /// Find orphaned data in pools: replicas, snapshots and other leftovers that are not in the catalogue
    Check {
        /// Check only the pools on this node
        #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
        node: Option<String>,
        /// Delete the orphaned data, after confirmation
        #[arg(long)]
        remove: bool,
    },
    /// Reset the checksum errors of a pool on one node, which clears their health check
    ClearErrors {
        /// Pool name
        #[arg(add = completion::pools(), value_parser = parse::existing)]
        name: String,
        /// Node that has the pool
        #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
        node: String,
    },
    /// Give an LVM thin pool more space: add a disk, or use the new space of one that has grown
    Extend(extend::ExtendArgs),
    /// Replace the failed disk of a pool and rebuild its replicas
    Replace(replace::ReplaceArgs),
    /// Delete an empty pool from a node
    Delete {
        /// Pool name
        #[arg(add = completion::pools(), value_parser = parse::existing)]
        name: String,
        /// Nodes from which to delete the pool, comma-separated or repeated
        #[arg(long, required = true, value_delimiter = ',', add = completion::nodes(), value_parser = parse::existing)]
        node: Vec<String>,
        /// Delete the pool even if it still holds replicas of deleted volumes; their data stays on the disk
        #[arg(long)]
        force: bool,
    },
}

/// Options that select the backing storage of a pool.
#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Backing {
    /// Directory on the node in which replicas are stored as files
    #[arg(long, value_name = "PATH", required_unless_present_any = ["lvm_thin", "device", "discover"], conflicts_with_all = ["lvm_thin", "device", "discover"])]
    dir: Option<String>,
    /// Existing LVM thin pool on the node; with --device, the names to create [default with --device:
    /// stor-NAME-NODE/thin]
    #[arg(long, value_name = "VG/POOL")]
    lvm_thin: Option<String>,
    /// Unused disk on which to create a volume group and thin pool; repeatable
    #[arg(long, value_name = "DEV")]
    device: Vec<String>,
    /// Create a pool for each mount point under this directory, named NAME-MOUNT, or MOUNT if NAME is omitted
    #[arg(long, value_name = "PATH", conflicts_with_all = ["lvm_thin", "device"])]
    discover: Option<String>,
    /// Use a thin pool in a volume group that Stor did not create, or one that backed this pool in a previous
    /// cluster
    #[arg(long, requires = "lvm_thin", conflicts_with = "device")]
    adopt: bool,
    /// Overwrite partitions, signatures and data on the disks, after confirmation
    #[arg(long, requires = "device")]
    wipe: bool,
}

/// Runs a `storctl pool` subcommand.
pub(crate) async fn run(context: &Context, verb: PoolVerb) -> Result<(), Failure> {
    match verb {
        PoolVerb::Create {
            name,
            node,
            all_nodes: _,
            backing,
            settings,
        } => {
            let discover = backing.discover;
            let spec = settings.fill(PoolSpec {
                name: name.unwrap_or_default(),
                dir: backing.dir.unwrap_or_default(),
                lvm_thin: backing.lvm_thin.unwrap_or_default(),
                devices: backing.device,
                adopt: backing.adopt,
                wipe: backing.wipe,
                ..PoolSpec::default()
            })?;
            several_nodes::run(context, &spec, &node, discover.as_deref()).await
        }
        PoolVerb::List => context.out.list(
            context.client.pools().await?,
            "no pools found; create one with `storctl pool create NAME --node NODE --dir PATH`",
            table,
        ),
        PoolVerb::Describe {
            name,
            node: Some(node),
        } => context
            .out
            .object(&context.client.pool(&name, &node).await?, describe),
        PoolVerb::Describe { name, node: None } => {
            let pools: Vec<Pool> = context
                .client
                .pools()
                .await?
                .into_iter()
                .filter(|p| p.name == name)
                .collect();
            if pools.is_empty() {
                return Err(Failure::new(Exit::NotFound, format!("pool {name} not found"))
                    .help("list the pools with `storctl pool list`"));
            }
            let page = stor_api::objects::Page::of(pools);
            context.out.object(&page, |p| {
                p.items.iter().map(describe).collect::<Vec<_>>().join("\n")
            })
        }
        PoolVerb::Set { name, node, settings } => {
            let change = settings.fill(PoolChange::default())?;
            let pool = context.send(calls::change_pool(&name, &node, &change)).await?;
            context
                .out
                .object(&pool, |_| format!("pool {name} on {node} updated\n"))
        }
        PoolVerb::Check { node, remove } => check::run(context, node, remove).await,
        PoolVerb::ClearErrors { name, node } => clear_errors(context, &name, &node).await,
        PoolVerb::Extend(args) => extend::run(context, args).await,
        PoolVerb::Replace(args) => replace::run(context, args).await,
        PoolVerb::Delete { name, node, force } => {
            context
                .for_each(&node, async |context, node| {
                    delete(context, &name, node, force).await
                })
                .await
        }
    }
}

async fn create(context: &Context, spec: &PoolSpec) -> Result<(), Failure> {
    context.preview(vec![calls::create_pool(spec).dry_run()]).await?;
    let mut spec = spec.clone();
    if spec.wipe && context.asks() {
        spec.shown = wipe::confirm_wipe(context, &spec, "create").await?;
        spec.wipe = !spec.shown.is_empty();
    }
    print_created(context, &create_and_wait(context, &spec).await?)
}

fn print_created(context: &Context, pool: &Pool) -> Result<(), Failure> {
    context.out.object(pool, |pool| match pool.state {
        PoolState::Ready => format!(
            "pool {} on {} is ready: {} of {} free\n",
            pool.name,
            pool.node,
            size::format(pool.free_bytes),
            size::format(pool.capacity_bytes)
        ),
        _ => format!("pool {} on {} is being created\n", pool.name, pool.node),
    })
}

/// Creates a pool and waits until it is ready. A new pool that the node cannot use is deleted again.
async fn create_and_wait(context: &Context, spec: &PoolSpec) -> Result<Pool, Failure> {
    let client = &context.client;
    let is_new = matches!(
        client.pool(&spec.name, &spec.node).await,
        Err(Error::NotFound { .. })
    );
    let pool = context.send(calls::create_pool(spec)).await?;
    if context.no_wait {
        return Ok(pool);
    }
    wait_until_ready(context, spec, is_new).await
}

async fn wait_until_ready(context: &Context, spec: &PoolSpec, is_new: bool) -> Result<Pool, Failure> {
    let operation = format!("creation of pool {} on {}", spec.name, spec.node);
    wait::until(context, &operation, || async {
        let pool = context.client.pool(&spec.name, &spec.node).await?;
        if pool.state == PoolState::Failed {
            return Err(handle_failed_pool(context, &pool, is_new).await);
        }
        Ok(stor_client::pool::ready(pool))
    })
    .await
}

/// Builds the error for a pool that its node cannot use. If this command created the pool, it is deleted
/// again, so that a mistyped directory does not leave a failed pool behind.
async fn handle_failed_pool(context: &Context, pool: &Pool, is_new: bool) -> Failure {
    let failure = Failure::failed(format!("cannot use pool {} on {}", pool.name, pool.node))
        .detail(pool.error.as_str());
    if !is_new {
        return failure.help(format!(
            "check its state with `storctl pool describe {} --node {}`",
            pool.name, pool.node
        ));
    }
    match context
        .client
        .send(calls::delete_pool(&pool.name, &pool.node, false))
        .await
    {
        Ok(()) => failure.help(format!(
            "the pool was not created; check {} on {}, then retry",
            location(pool),
            pool.node
        )),
        Err(error) => failure.help(format!(
            "the failed pool could not be deleted ({error}); delete it with `storctl pool delete {} --node \
             {}`",
            pool.name, pool.node
        )),
    }
}

async fn clear_errors(context: &Context, name: &str, node: &str) -> Result<(), Failure> {
    context
        .out
        .object(&context.send(calls::clear_pool_errors(name, node)).await?, |_| {
            format!("checksum errors of pool {name} on {node} cleared\n")
        })
}

async fn delete(context: &Context, name: &str, node: &str, force: bool) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_pool(name, node, force)).await?;
    let question = format!("Pool {name} will be deleted from node {node}.");
    context.confirm(&question, &format!("storctl pool delete {name} --node {node}"))?;
    let suffix = match context.client.pool(name, node).await {
        Ok(pool) if pool.kind == "file" => "; its directory was not removed",
        _ => "",
    };
    request.send().await?;
    if !context.no_wait {
        let operation = format!("deletion of pool {name} on {node}");
        wait::until_read(
            context,
            &operation,
            stor_api::reads::pool(name, node),
            |found| match found {
                None => GoalState::Done(()),
                Some(_) => GoalState::pending("", "the node is releasing the pool"),
            },
        )
        .await?;
    }
    context.out.done(
        &Done::new("pool", name, "deleted").on(node),
        &format!("pool {name} on {node} deleted{suffix}"),
    )
}

/// Describes the pool's backing storage: its directory or thin pool, and its disks.
fn location(pool: &Pool) -> String {
    if pool.devices.is_empty() {
        pool.dir.clone()
    } else {
        format!("{} on {}", pool.dir, pool.devices.join(", "))
    }
}

/// Formats `bytes`, or `-` if the node has not reported the pool's sizes yet.
fn reported(pool: &Pool, bytes: u64) -> String {
    if pool.capacity_bytes == 0 {
        "-".to_owned()
    } else {
        size::format(bytes)
    }
}

/// Formats the checksum errors. Empty if there are none.
fn checksum_errors(pool: &Pool) -> String {
    match pool.checksum_errors {
        0 => String::new(),
        errors => format!("{errors} ({} repaired)", pool.checksum_repairs),
    }
}

fn table(pools: &[Pool]) -> Table {
    table! { pool in pools;
        let shown = |text: String| if pool.is_redacted() { "-".to_owned() } else { text };
        "NAME" left => pool.name.clone(),
        "NODE" left => pool.node.clone(),
        "STATE" left => Cell::state(&pool.state),
        "CAPACITY" right => reported(pool, pool.capacity_bytes),
        "FREE" right => reported(pool, pool.free_bytes),
        "FULL IN" optional => pool.full_in_seconds.map_or_default(rounded),
        "PROVISIONED" right => shown(size::format(pool.promised_bytes)),
        "REPLICAS" right => shown(pool.replicas.to_string()),
        "SNAPSHOTS" optional => pool.snapshots.clone(),
        "TAGS" optional => pool.tags.join(" "),
        "KIND" left => pool.kind.clone(),
        "LOCATION" left => pool.dir.clone(),
        "CHECKSUM ERRORS" optional => Cell::new(checksum_errors(pool), Tone::Bad),
        "ERROR" optional => Cell::new(pool.error.as_str(), Tone::Bad),
    }
}

/// Formats the metadata usage of a thin pool. Empty if no metadata capacity is reported.
fn metadata(pool: &Pool) -> String {
    if pool.metadata_capacity_bytes == 0 {
        return String::new();
    }
    format!(
        "{} of {} used",
        size::format(pool.metadata_used_bytes),
        size::format(pool.metadata_capacity_bytes)
    )
}

fn describe(pool: &Pool) -> String {
    let snapshots = match pool.snapshots.as_str() {
        "reflink" => "reflink (instant, space is shared)",
        "copy" => {
            "copy (no reflink support: each snapshot takes time and extra space; writes continue meanwhile)"
        }
        "thin" => "thin (instant, space is shared)",
        other => other,
    };
    let provisioned = if pool.is_redacted() {
        "-".to_owned()
    } else if pool.capacity_bytes == 0 {
        size::format(pool.promised_bytes)
    } else {
        let limit = format!("{:.0} times the capacity", pool.overprovision);
        format!(
            "{} for {} replica{}; the limit is {limit}",
            size::format(pool.promised_bytes),
            pool.replicas,
            if pool.replicas == 1 { "" } else { "s" }
        )
    };
    let first_disks = if pool.devices == pool.disks {
        String::new()
    } else {
        pool.devices.join(" ")
    };
    let mut fields = Fields::default();
    fields
        .field("Name", pool.name.as_str())
        .field("Node", pool.node.as_str())
        .field("State", Cell::state(&pool.state))
        .optional("Error", &pool.error)
        .optional("Checksum errors", &checksum_errors(pool))
        .optional(
            "Last error",
            &pool
                .last_checksum_error
                .as_deref()
                .map_or_default(crate::duration::short_time),
        )
        .field("Kind", pool.kind.as_str())
        .field(
            if pool.kind == "file" {
                "Directory"
            } else {
                "Thin pool"
            },
            pool.dir.as_str(),
        )
        .optional("ID", pool.id.as_deref().unwrap_or_default())
        .optional("Disks", &pool.disks.join(" "))
        .optional("Created from", &first_disks)
        .field("Capacity", reported(pool, pool.capacity_bytes))
        .field("Free", reported(pool, pool.free_bytes))
        .optional("Full in", &pool.full_in_seconds.map_or_default(rounded))
        .optional("Metadata", &metadata(pool))
        .field("Provisioned", provisioned)
        .optional("Snapshots", snapshots)
        .optional("Tags", &pool.tags.join(" "));
    fields.render()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn pool() -> Pool {
        Pool {
            name: "sp01".into(),
            node: "s1".into(),
            node_properties: BTreeMap::new(),
            kind: "file".into(),
            dir: "/srv/stor".into(),
            devices: Vec::new(),
            checked: true,
            metadata_capacity_bytes: 0,
            metadata_used_bytes: 0,
            tags: vec!["nvme".into(), "gen4".into()],
            state: PoolState::Ready,
            error: String::new(),
            capacity_bytes: 100 << 30,
            free_bytes: 63 << 30,
            promised_bytes: 240 << 30,
            overprovision: 20.0,
            room_bytes: 1760 << 30,
            snapshots: "reflink".into(),
            filesystem: "b/fd01".into(),
            replicas: 12,
            revision: 9,
            checksum_errors: 0,
            checksum_repairs: 0,
            last_checksum_error: None,
            full_in_seconds: None,
            id: None,
            disks: Vec::new(),
            extension: None,
        }
    }

    fn plain(text: &str) -> String {
        anstream::adapter::strip_str(text).to_string()
    }

    #[test]
    fn list_output() {
        let failed = Pool {
            node: "s2".into(),
            state: PoolState::Failed,
            error: "/srv/stor does not exist".into(),
            capacity_bytes: 0,
            free_bytes: 0,
            snapshots: String::new(),
            tags: Vec::new(),
            ..pool()
        };
        insta::assert_snapshot!(plain(&table(&[pool(), failed]).render(None)));
    }

    #[test]
    fn describe_output() {
        insta::assert_snapshot!(plain(&describe(&pool())));
    }

    #[test]
    fn describe_output_for_thin_pool() {
        let thin = Pool {
            kind: "lvm-thin".into(),
            dir: "stor-sp01/thin".into(),
            devices: vec!["/dev/sdb".into(), "/dev/sdc".into()],
            metadata_capacity_bytes: 200 << 20,
            metadata_used_bytes: 3 << 20,
            snapshots: "thin".into(),
            ..pool()
        };
        insta::assert_snapshot!(plain(&describe(&thin)));
    }
}
