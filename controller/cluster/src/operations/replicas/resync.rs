//! The early start of resyncs that an engine delays. The delay is only in the engine's memory, so no command is
//! proposed.

use std::time::Duration;

use stor_proto::satellite::{ResyncNow, from_controller::Kind};
use stor_replication::ids::ReplicaId;
use tokio::time::{Instant, sleep};

use crate::cluster::Context;
use crate::operations::lookup::require_volume;
use crate::operations::{OperationError, Result};

/// Time for the engine to confirm. It reports every second.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Ends the resync delays of a volume, and returns the nodes of the replicas that had one. Cancel-safe.
pub async fn start_now(ctx: &Context, name: &str, dry_run: bool) -> Result<Vec<String>> {
    let row = require_volume(&mut ctx.read_view().await?, name).await?.row;
    let owner = row.owner.as_deref().unwrap_or_default();
    let delayed = || -> Option<Vec<String>> {
        let observed = ctx.cluster().observed.snapshot();
        let delays = observed
            .engine(owner, row.volume, row.view.epoch.0)?
            .resync_delays
            .iter();
        Some(
            delays
                .filter_map(|delay| Some(row.replicas.get(&ReplicaId(delay.replica))?.node.clone()))
                .collect(),
        )
    };
    let nodes = delayed().unwrap_or_default();
    if dry_run || nodes.is_empty() {
        return Ok(nodes);
    }
    let request = Kind::ResyncNow(ResyncNow {
        volume_id: row.volume.to_string(),
    });
    let (is_sent, deadline) = (
        ctx.cluster().sessions.send(owner, request),
        Instant::now() + CONFIRM_TIMEOUT,
    );
    while is_sent && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        if delayed().is_some_and(|nodes| nodes.is_empty()) {
            return Ok(nodes);
        }
    }
    Err(OperationError::state(
        format!("the resync of volume {name} is still delayed"),
        format!("the engine on {owner} did not respond, or the resync failed again"),
        format!("see the cause: storctl volume describe {name}"),
    ))
}
