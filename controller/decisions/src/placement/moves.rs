//! The end of moves. A move lowers neither the number of replicas nor that of the in-sync ones, and waits for nothing
//! else.

use std::collections::BTreeSet;

use stor_catalogue::Action;
use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::replica::RedirectMove;
use stor_catalogue::volume::Volume;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{EjectReason, ReplicaEntry, SyncState};

use super::class_change::fits;
use super::{Node, placement_spec, staying_replicas};

fn is_good(member: &ReplicaEntry) -> bool {
    member.state == SyncState::InSync && !member.pending_removal
}

/// Each new replica with the one that it replaces, unless either is being removed.
fn moves(volume: &Volume) -> impl Iterator<Item = [(ReplicaId, &ReplicaEntry); 2]> {
    let end = |id: ReplicaId| {
        let member = volume.row.replicas.get(&id)?;
        (!member.pending_removal).then_some((id, member))
    };
    let locations = volume.locations.iter();
    locations.filter_map(move |(new, location)| Some([end(*new)?, end(location.replaces?)?]))
}

/// The replaced replicas that can be removed now. `lost_nodes` will not return.
pub fn finished_moves(volume: &Volume, lost_nodes: &BTreeSet<String>) -> BTreeSet<ReplicaId> {
    let mut finished = volume.replaced(&volume.row);
    let good = volume.row.replicas.iter();
    let good = good.filter(|(id, member)| is_good(member) && !finished.contains(id));
    let mut spare = good.count().saturating_sub(staying_replicas(volume).len());
    for [(_, new), (id, old)] in moves(volume) {
        if !is_good(new) || finished.contains(&id) {
            continue;
        }
        let is_due = match old.state {
            SyncState::InSync => spare.checked_sub(1).map(|rest| spare = rest).is_some(),
            // Neither of these will be in sync again, and the move was meant to free the full pool.
            SyncState::Stale { reason, .. } => {
                reason == EjectReason::NoSpace || lost_nodes.contains(&old.node)
            }
        };
        if is_due {
            finished.insert(id);
        }
    }
    finished
}

/// The command that lets a move replace `dead` instead of its good source, which then stays. The volume would otherwise
/// end with fewer replicas, or wait for ever.
pub fn redirect_move(
    volume: &Volume,
    dead: ReplicaId,
    class: Option<&StoredClassSpec>,
    nodes: &[Node],
) -> Option<Action> {
    if moves(volume).flatten().any(|(id, _)| id == dead) {
        return None;
    }
    let spec = placement_spec(&volume.spec, volume.class_rules(class));
    let node_of = |member: &ReplicaEntry| nodes.iter().find(|node| node.name == member.node);
    moves(volume).find_map(|[(replica, new), (_, old)]| {
        let (node, source) = (node_of(new)?, node_of(old)?);
        let pool = &volume.locations.get(&replica)?.pool;
        let can_stay =
            is_good(old) && source.online && old.node != new.node && fits(&spec, node, pool, &[source]);
        can_stay.then_some(Action::RedirectMove(RedirectMove {
            volume: volume.row.volume,
            expect: volume.row.revision,
            replica,
            replaces: dead,
        }))
    })
}
