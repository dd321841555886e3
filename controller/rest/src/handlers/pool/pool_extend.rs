//! Handler for giving a thin pool more space.

use axum::http::StatusCode;
use stor_api::maintenance::PoolExtension;
use stor_api::objects::PoolSpec;
use stor_api::size;
use stor_catalogue::Action;
use stor_catalogue::outcome::Kind;
use stor_catalogue::pool::{self, ExtendPool, ExtensionSpec};
use stor_decisions::observed::Observations;
use stor_proto::satellite::PoolStatus;

use crate::extract::{Body, Change};
use crate::handlers::pool::pool_disks;
use crate::handlers::pool::pools::show_pool;
use crate::problem::Failure;
use crate::response::{HandlerResult, change};

pub(super) async fn extend(
    Change(ctx, (name, node), options, _): Change<(String, String)>,
    Body(request): Body<PoolExtension>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = pool::pool(view.rows(), &name, &node).await?;
    let row = row.ok_or_else(|| Failure::not_found(Kind::Pool, format!("{name} on {node}")))?;
    let report = open_pool(&row, &view.end())?;
    if request.by_bytes == Some(0) {
        return Err(Failure::invalid("a pool cannot be extended by 0 bytes"));
    }
    let selection = PoolSpec {
        name: name.clone(),
        node: node.clone(),
        devices: request.devices,
        wipe: request.wipe,
        shown: request.shown,
        ..PoolSpec::default()
    };
    let selected = pool_disks::select(&ctx, &selection).await?;
    let devices = selected.iter().map(|disk| {
        if disk.is_own {
            Ok(disk.unchanged())
        } else {
            disk.for_new_data(&selection)
        }
    });
    let spec = ExtensionSpec {
        devices: devices.collect::<Result<_, _>>()?,
        capacity: request
            .by_bytes
            .map(|bytes| report.capacity_bytes.saturating_add(bytes)),
        bytes_before: report.capacity_bytes + report.metadata_capacity_bytes,
    };
    let amount = request
        .by_bytes
        .map(|bytes| format!(" by {}", size::format(bytes)));
    let source = match (&spec.devices[..], &amount) {
        ([], Some(_)) => "free space of its volume group".to_owned(),
        ([], None) => "the new space of its disks".to_owned(),
        (devices, _) => pool_disks::describe(devices),
    };
    let step = format!(
        "extend pool {name} on node {node}{} with {source}",
        amount.unwrap_or_default()
    );
    let action = Action::ExtendPool(ExtendPool {
        name: name.clone(),
        node: node.clone(),
        spec,
    });
    change(&ctx, options, action, step).await?;
    show_pool(&ctx, &name, &node, StatusCode::ACCEPTED).await
}

/// Returns the report of a pool that its node can extend now.
fn open_pool(row: &pool::Pool, observed: &Observations) -> Result<PoolStatus, Failure> {
    let (name, node) = (&row.spec.name, &row.spec.node);
    let Some(report) = observed.node(node) else {
        let title = format!("node {node} is not connected");
        return Err(Failure::conflict("offline", title).remedy("start its satellite"));
    };
    let pool = report.pool(row).filter(|pool| pool.capacity_bytes > 0);
    pool.cloned().ok_or_else(|| {
        Failure::conflict("state", format!("node {node} has not opened pool {name}")).remedy(format!(
            "see the cause: storctl pool describe {name} --node {node}"
        ))
    })
}
