//! Rows in doubt after a restore: trusted once everything that could know more was heard, locked for good when
//! something does.

use std::collections::BTreeSet;

use stor_catalogue::Action;
use stor_catalogue::command::NodeKind;
use stor_catalogue::row::{History, Node, Volume, VolumePhase};
use stor_pki::Revoked;

use crate::observed::Observations;
use crate::recovery::{Findings, Standing, standing};

/// Rows of one command.
const BATCH: usize = 256;

/// Keys that nodes know to be worth nothing, and this history does not.
pub(super) fn revoked(known: &Revoked, seen: &Observations) -> Option<Action> {
    let heard = seen.nodes().flat_map(|(_, heard)| heard.revoked.keys());
    let new: BTreeSet<String> = heard
        .filter(|key| !known.contains(key))
        .map(|key| key.0)
        .collect();
    (!new.is_empty()).then(|| Action::RecallRevoked {
        keys: new.into_iter().collect(),
    })
}

/// What to do about `doubted` rows, which are all there are; `known` are all volumes of the catalogue.
pub(super) fn decide(
    doubted: &[Volume],
    known: &BTreeSet<stor_replication::ids::VolumeId>,
    nodes: &[Node],
    history: &History,
    seen: &Observations,
) -> Vec<Action> {
    let id = history.id.to_string();
    let findings = Findings::of(nodes, seen, &id);
    let right: Vec<_> = doubted
        .iter()
        .filter(|volume| volume.phase != VolumePhase::Deleting)
        .filter(|volume| standing(volume, &findings) == Standing::Right)
        .map(|volume| (volume.row.volume, volume.row.view))
        .take(BATCH)
        .collect();
    if !right.is_empty() {
        return vec![Action::TrustVolumes { volumes: right }];
    }
    let all_heard = nodes
        .iter()
        .all(|node| seen.node(&node.name).is_some_and(|heard| heard.history == id));
    let strays = nodes
        .iter()
        .filter_map(|node| seen.node(&node.name))
        .any(|heard| {
            let mut engines = heard.engines.keys();
            engines.any(|volume| !known.contains(volume))
        });
    let settled = history.unsettled
        && doubted.is_empty()
        && findings.unheard.is_empty()
        && findings.unknown(known).is_empty()
        && all_heard
        && !strays
        && nodes.iter().any(|node| node.kind == NodeKind::Storage);
    if settled {
        return vec![Action::SettleHistory { history: history.id }];
    }
    Vec::new()
}
