//! Retained state: the parts of an earlier timeline's desired state that the current timeline does not
//! mention.
//!
//! A restored catalogue does not know about volumes created or engines started after its backup. Until it
//! reports that recovery is complete (`keep` is no longer set), nothing is stopped or closed merely because
//! the catalogue does not mention it. Once the catalogue mentions an object, it controls that object and can
//! stop or delete it as usual. The exception is an engine that runs with a newer view than the catalogue
//! knows: the catalogue's entry for it is ignored.

use std::collections::BTreeSet;

use stor_proto::satellite as proto;

/// Computes the retained state when `message` starts a new timeline. `current` is the complete state in
/// effect until now.
pub(super) fn begin(current: &proto::Desired, message: &proto::Desired) -> proto::Desired {
    let mut retained = current.clone();
    retained.retained = None;
    // Snapshot replicas need not be retained: those that are not mentioned are left untouched.
    retained.snapshots.clear();
    for replica in &mut retained.replicas {
        // Nothing is created or deleted on behalf of a timeline that has ended.
        replica.create = false;
        replica.awaits_data = false;
        replica.delete = false;
    }
    remove_mentioned(&mut retained, message);
    retained
}

/// Removes from `retained` every object that `message` mentions.
pub(super) fn remove_mentioned(retained: &mut proto::Desired, message: &proto::Desired) {
    let pools: BTreeSet<&str> = message.pools.iter().map(|pool| pool.name.as_str()).collect();
    retained.pools.retain(|pool| !pools.contains(pool.name.as_str()));
    let key = |replica: &proto::Replica| (replica.volume_id.clone(), replica.replica);
    let replicas: BTreeSet<_> = message.replicas.iter().map(key).collect();
    retained
        .replicas
        .retain(|replica| !replicas.contains(&key(replica)));
    retained
        .engines
        .retain(|engine| !message.engines.iter().any(|other| supersedes(other, engine)));
}

/// Returns the effective desired state: the message combined with its retained state.
pub(super) fn merged(message: &proto::Desired) -> proto::Desired {
    let mut all = message.clone();
    let Some(retained) = all.retained.take() else {
        return all;
    };
    let retained = *retained;
    // Keep old signing keys as retired: tokens of running engines stay valid, but open nothing new.
    let known: BTreeSet<_> = all.keys.iter().map(|key| key.public.clone()).collect();
    let old = retained
        .keys
        .into_iter()
        .filter(|key| !known.contains(&key.public));
    all.keys
        .extend(old.map(|key| proto::SigningKey { retired: true, ..key }));
    all.pools.extend(retained.pools);
    all.replicas.extend(retained.replicas);
    // Retained engines have newer views than the message's entries for the same volumes, so they take
    // precedence.
    let id = |engine: &proto::Engine| engine.volume.as_ref().map(|volume| volume.volume_id.clone());
    let running: BTreeSet<_> = retained.engines.iter().filter_map(id).collect();
    all.engines
        .retain(|engine| id(engine).is_some_and(|volume| !running.contains(&volume)));
    all.engines.extend(retained.engines);
    all
}

/// Whether `new` is for the same volume as `old` and its view is at least as recent.
fn supersedes(new: &proto::Engine, old: &proto::Engine) -> bool {
    match (&new.volume, &old.volume) {
        (Some(new), Some(old)) => {
            new.volume_id == old.volume_id && new.epoch >= old.epoch && new.config >= old.config
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use stor_replication::ids::VolumeId;
    use uuid::Uuid;

    use super::*;
    use crate::desired::{Desired, ReplicaAction, Store, StoreError};

    fn id(number: u128) -> String {
        Uuid::from_u128(number).to_string()
    }

    fn replica(volume: u128, create: bool, delete: bool) -> proto::Replica {
        proto::Replica {
            volume_id: id(volume),
            pool: "sp01".into(),
            size_bytes: 1 << 20,
            lineage: id(9),
            create,
            delete,
            ..Default::default()
        }
    }

    fn engine(volume: u128, epoch: u64, config: u64) -> proto::Engine {
        proto::Engine {
            transport: "socket".into(),
            volume: Some(proto::Volume {
                volume_id: id(volume),
                name: "db".into(),
                size_bytes: 1 << 20,
                revision: 1,
                epoch,
                config,
                owner: "k1".into(),
                lineage: id(9),
                min_in_sync: 1,
                members: vec![proto::VolumeReplica {
                    node: "s1".into(),
                    in_sync: true,
                    ever_in_sync: true,
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn message(timeline: &str, revision: u64, keep: bool) -> proto::Desired {
        proto::Desired {
            revision,
            timeline: timeline.into(),
            keep,
            ..Default::default()
        }
    }

    fn view(desired: &Desired, volume: u128) -> Option<(u64, u64)> {
        let engine = desired.engines.get(&VolumeId(Uuid::from_u128(volume)))?;
        let view = engine.volume.row.view;
        Some((view.epoch.0, view.config.0))
    }

    #[test]
    fn unmentioned_state_is_retained_until_catalogue_recovery_completes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("desired");
        let mut store = Store::load(&path).unwrap();
        let accept = |store: &mut Store, message: &proto::Desired| {
            store.accept::<StoreError>(message.clone(), |_| Ok(())).unwrap()
        };
        let mut before = message("h1", 90, false);
        before.pools.push(proto::Pool {
            name: "sp01".into(),
            kind: "file".into(),
            path: "/p".into(),
            ..Default::default()
        });
        before.replicas = vec![
            replica(1, false, false),
            replica(2, true, false),
            replica(3, false, true),
        ];
        before.engines = vec![engine(1, 5, 4), engine(4, 2, 1)];
        accept(&mut store, &before);

        // A new timeline with a lower revision: nothing is stopped, created or deleted.
        let mut restored = message("h2", 10, true);
        restored.engines = vec![engine(1, 5, 3)];
        let accepted = accept(&mut store, &restored);
        assert!(!accepted.stale, "revisions of two timelines were compared");
        for _ in 0..2 {
            let desired = store.desired().unwrap();
            assert_eq!((desired.pools.len(), desired.replicas.len()), (1, 3));
            assert!(
                desired
                    .replicas
                    .values()
                    .all(|replica| replica.action == ReplicaAction::Serve)
            );
            assert_eq!(
                view(desired, 1),
                Some((5, 4)),
                "the restored catalogue's row is older"
            );
            assert_eq!(view(desired, 4), Some((2, 1)));
            // Repeat the checks with the state reloaded from disk.
            store = Store::load(&path).unwrap();
        }

        // The catalogue controls the objects that it mentions, and can adopt, delete or stop them.
        let mut adopted = message("h2", 11, true);
        adopted.engines = vec![engine(1, 6, 5)];
        adopted.replicas = vec![replica(1, false, true)];
        accept(&mut store, &adopted);
        let desired = store.desired().unwrap();
        assert_eq!(view(desired, 1), Some((6, 5)));
        let first = desired
            .replicas
            .iter()
            .find(|(key, _)| key.0 == VolumeId(Uuid::from_u128(1)));
        assert_eq!(first.unwrap().1.action, ReplicaAction::Delete);
        assert_eq!(desired.replicas.len(), 3);
        accept(&mut store, &message("h2", 12, true));
        let desired = store.desired().unwrap();
        assert_eq!(view(desired, 1), None, "a mentioned engine is no longer retained");
        assert_eq!(view(desired, 4), Some((2, 1)));
        assert_eq!(desired.replicas.len(), 2);

        accept(&mut store, &message("h2", 13, false));
        let desired = store.desired().unwrap();
        assert!(desired.engines.is_empty() && desired.replicas.is_empty() && desired.pools.is_empty());
    }
}
