//! `storctl pool create` on several nodes. All requests are sent before the first wait, so the nodes work in
//! parallel, and one that fails does not affect the others.

use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{NodeKind, NodeState, Pool, PoolSpec};

use super::{create, discover, print_created, wait_until_ready, wipe};
use crate::context::Context;
use crate::error::{Exit, Failure};

/// The pool for one node, or why that node cannot get it now.
type Target = Result<PoolSpec, Failure>;

fn on_node(template: &PoolSpec, node: &str) -> PoolSpec {
    PoolSpec {
        node: node.to_owned(),
        ..template.clone()
    }
}

/// Creates the pool on `nodes`, or on all storage nodes if there are none. `discover` is the value of
/// `--discover`.
pub(super) async fn run(
    context: &Context,
    template: &PoolSpec,
    nodes: &[String],
    discover: Option<&str>,
) -> Result<(), Failure> {
    let create_one = async |context: &Context, spec: &PoolSpec| match discover {
        Some(dir) => discover::run(context, dir, spec).await,
        None => create(context, spec).await,
    };
    let mut targets = match nodes {
        [] => storage_nodes(context, template).await?,
        [node] => return create_one(context, &on_node(template, node)).await,
        nodes => nodes.iter().map(|node| Ok(on_node(template, node))).collect(),
    };
    if context.dry_run || discover.is_some() {
        let each = async |context: &Context, target: &Target| {
            let spec = target.as_ref().map_err(Failure::clone)?;
            create_one(context, spec)
                .await
                .map_err(|failure| naming(spec, failure))
        };
        return context.for_all(&targets, each).await;
    }
    let mut context = context.clone();
    if template.wipe && context.asks() {
        let mut specs: Vec<&mut PoolSpec> = targets.iter_mut().flatten().collect();
        wipe::confirm_wipe_on_nodes(&context, &mut specs, nodes).await?;
        // Reading the list of disks does not count against the time limit.
        context.deadline = std::time::Instant::now() + context.timeout;
    }
    let mut requests = Vec::new();
    for target in targets {
        requests.push(match target {
            Ok(spec) => send(&context, &spec)
                .await
                .map_err(|failure| naming(&spec, failure)),
            Err(failure) => Err(failure),
        });
    }
    let finish = async |context: &Context, request: &Result<Accepted, Failure>| {
        let Accepted { spec, pool, is_new } = request.as_ref().map_err(Failure::clone)?;
        if context.no_wait {
            return print_created(context, pool);
        }
        print_created(context, &wait_until_ready(context, spec, *is_new).await?)
    };
    context.for_all(&requests, finish).await
}

/// A request that the controllers have accepted.
struct Accepted {
    spec: PoolSpec,
    pool: Pool,
    is_new: bool,
}

async fn send(context: &Context, spec: &PoolSpec) -> Result<Accepted, Failure> {
    let before = context.client.pool(&spec.name, &spec.node).await;
    Ok(Accepted {
        spec: spec.clone(),
        pool: context.send(calls::create_pool(spec)).await?,
        is_new: matches!(before, Err(Error::NotFound { .. })),
    })
}

fn naming(spec: &PoolSpec, failure: Failure) -> Failure {
    failure.with_context(&format!("node {}", spec.node))
}

async fn storage_nodes(context: &Context, template: &PoolSpec) -> Result<Vec<Target>, Failure> {
    let mut targets = Vec::new();
    let nodes = context.client.nodes().await?;
    for node in nodes.iter().filter(|node| node.kind == NodeKind::Storage) {
        let name = &node.name;
        if node.leaving.is_some() {
            context
                .out
                .remark(&format!("skipping node {name}, which is drained or lost"));
        } else if node.state == NodeState::Online {
            targets.push(Ok(on_node(template, name)));
        } else {
            targets.push(Err(Failure::new(
                Exit::Conflict,
                format!("node {name} is not online"),
            )
            .help(
                "start its satellite, then repeat the command; existing pools stay as they are",
            )));
        }
    }
    if targets.is_empty() {
        return Err(
            Failure::new(Exit::NotFound, "the cluster has no storage node for the pool")
                .help("add one; `storctl init` on a controller prints the command"),
        );
    }
    Ok(targets)
}
