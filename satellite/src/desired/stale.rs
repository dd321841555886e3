//! The desired state of a stale catalogue, which may add and change objects but not remove them.

use std::collections::{BTreeMap, BTreeSet};

use stor_proto::satellite as proto;

/// Merges the message of a stale catalogue with `current` so that nothing is removed or stopped.
pub(super) fn merge_older(current: &proto::Desired, older: proto::Desired) -> proto::Desired {
    let mut merged = older;
    let pools: BTreeSet<_> = merged.pools.iter().map(|pool| pool.name.clone()).collect();
    merged.pools.extend(
        current
            .pools
            .iter()
            .filter(|pool| !pools.contains(&pool.name))
            .cloned(),
    );

    let key = |replica: &proto::Replica| (replica.volume_id.clone(), replica.replica);
    merged.replicas.retain(|replica| !replica.delete);
    merged.snapshots.retain(|copy| !copy.delete);
    let replicas: BTreeSet<_> = merged.replicas.iter().map(key).collect();
    merged.replicas.extend(
        current
            .replicas
            .iter()
            .filter(|replica| !replicas.contains(&key(replica)))
            // Do not re-create a replica that was marked for deletion, and do not delete one that is not
            // mentioned.
            .map(|replica| proto::Replica {
                delete: false,
                create: replica.create && !replica.delete,
                awaits_data: replica.awaits_data && !replica.delete,
                ..replica.clone()
            }),
    );

    // Keep keys that the stale catalogue does not know: one may have signed a running engine's attach token.
    // A retired key stays retired.
    let known = |key: &proto::SigningKey| current.keys.iter().find(|known| known.public == key.public);
    for key in &mut merged.keys {
        key.retired |= known(key).is_some_and(|known| known.retired);
    }
    let keys: BTreeSet<_> = merged.keys.iter().map(|key| key.public.clone()).collect();
    let preserved = current.keys.iter().filter(|key| !keys.contains(&key.public));
    merged.keys.splice(0..0, preserved.cloned());

    let rank = |engine: &proto::Engine| {
        let volume = engine.volume.as_ref();
        volume.map(|volume| (volume.volume_id.clone(), volume.epoch, volume.revision))
    };
    let running: BTreeMap<_, _> = current
        .engines
        .iter()
        .filter_map(|engine| rank(engine).map(|(volume, epoch, revision)| (volume, (epoch, revision))))
        .collect();
    merged.engines.retain(|engine| {
        rank(engine).is_some_and(|(volume, epoch, revision)| {
            let newer = running
                .get(&volume)
                .is_none_or(|known| (epoch, revision) >= *known);
            newer && !engine.stop
        })
    });
    let engines: BTreeSet<_> = merged
        .engines
        .iter()
        .filter_map(rank)
        .map(|(volume, ..)| volume)
        .collect();
    let preserved = current
        .engines
        .iter()
        .filter(|engine| rank(engine).is_some_and(|(volume, ..)| !engines.contains(&volume)));
    merged.engines.extend(preserved.cloned());
    merged
}
