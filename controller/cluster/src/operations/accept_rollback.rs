//! Choice of the replica to continue from when every reachable in-sync replica was rolled back.

use stor_catalogue::Action;
use stor_catalogue::row::Volume;

use crate::observed::Observations;
use crate::status::is_rolled_back;

/// Returns the command that accepts the newest rolled-back replica, and that replica's node. Returns `None`
/// if no replica is rolled back, or if an up-to-date replica is online.
pub fn accept_rollback<'a>(volume: &'a Volume, observed: &Observations) -> Option<(Action, &'a str)> {
    let row = &volume.row;
    let reported = row.in_sync().filter_map(|id| {
        let node = row.replicas.get(&id)?.node.as_str();
        let report = observed.replica(node, row.volume, id)?;
        (report.state() == stor_proto::satellite::ReplicaState::Ready).then_some((report.milestone, id, node))
    });
    let reported: Vec<_> = reported.collect();
    if !reported
        .iter()
        .all(|(_, id, _)| is_rolled_back(volume, *id, observed))
    {
        return None;
    }
    let (_, replica, node) = reported.into_iter().max()?;
    let action = Action::AcceptRollback {
        volume: row.volume,
        expect: row.revision,
        replica,
    };
    Some((action, node))
}
