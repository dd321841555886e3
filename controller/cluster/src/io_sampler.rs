//! The leader's periodic sampling of I/O rates. It has its own task, so that a slow reconciliation pass does not
//! delay a sample.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use stor_catalogue::{pool, volume};
use stor_decisions::status;
use tokio::time::MissedTickBehavior;

use crate::cluster::{Cluster, ClusterError, now};
use crate::io_rates::{IoHistory, Meter, SAMPLE_INTERVAL};

/// Runs until the task is aborted. Does work only while this controller is the leader.
pub async fn run(cluster: Arc<Cluster>) {
    let mut meter = Meter::default();
    let mut tick = tokio::time::interval(SAMPLE_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        if !cluster.is_leader() {
            meter = Meter::default();
            *cluster.io_history() = IoHistory::default();
        } else if let Err(error) = sample(&cluster, &mut meter).await {
            tracing::debug!(%error, "cannot sample the I/O rates");
        }
    }
}

async fn sample(cluster: &Cluster, meter: &mut Meter) -> Result<(), ClusterError> {
    let mut view = cluster.local_read_view().await?;
    let time = now().to_string();
    let active = meter.measure(&view.observations, Instant::now());
    let ids: BTreeSet<String> = active.keys().map(|(volume, _)| volume.to_string()).collect();
    let rows = volume::volumes(view.rows(), &Vec::from_iter(ids)).await?;
    cluster.io_history().push(time, active, &rows, &view.observations);
    if cluster.io_history().day.is_due() {
        let pools = pool::pools(view.rows()).await?;
        let pools: Vec<_> = pools
            .iter()
            .map(|row| status::pool(row, &view.observations))
            .collect();
        cluster.io_history().day.record(jiff::Timestamp::now(), &pools);
    }
    Ok(())
}
