//! Background preparation of thin snapshots. LVM creates the placeholder of a snapshot replica while writes
//! continue and the engine repeats its precheck (S1).
//!
//! LVM runs the commands of a volume group one at a time. A member of a snapshot group that passed its precheck
//! first would quiesce its writes until LVM has prepared all others. A node does not know the groups, so it
//! reports the preparations of a volume group together, once none is running.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use stor_host::lock;
use stor_replication::replica::SnapshotError;

use super::placeholder::Vacated;
use crate::pool::snapshots::SnapshotReplicaKey;

/// Maximum time for which a finished preparation waits for the others. It must be well below the minute in
/// which the controllers expect the snapshot.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a result is kept. The controllers have given up on the snapshot by then.
const RESULT_TTL: Duration = Duration::from_mins(5);

/// The preparations of this node.
pub(crate) static PREPARATIONS: Preparations = Preparations(Mutex::new(BTreeMap::new()));

/// Running and recently finished preparations.
#[derive(Debug, Default)]
pub(crate) struct Preparations(Mutex<Table>);

/// The volume group and the state of each preparation.
type Table = BTreeMap<SnapshotReplicaKey, (String, State)>;

/// The result of a preparation. It has the placeholder while that is vacated and unused.
type Prepared = Result<Option<Vacated>, SnapshotError>;

#[derive(PartialEq, Eq, Debug)]
enum State {
    Running,
    Finished(Instant, Prepared),
}

impl Preparations {
    /// The response to a precheck. The first call for a snapshot replica runs `prepare` on a new thread. The
    /// error [`SnapshotError::Unknown`] makes the engine ask again.
    pub(crate) fn poll(
        &'static self,
        key: SnapshotReplicaKey,
        group: &str,
        prepare: impl FnOnce() -> Prepared + Send + 'static,
    ) -> Result<(), SnapshotError> {
        let mut all = lock(&self.0);
        if let Some(result) = response(&mut all, key, Instant::now()) {
            return result;
        }
        let thread = std::thread::Builder::new().name("prepare-snapshot".to_owned());
        let started = thread.spawn(move || {
            let result = prepare();
            if let Some((_, state)) = lock(&self.0).get_mut(&key) {
                *state = State::Finished(Instant::now(), result);
            }
        });
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start a thread to prepare a snapshot");
            return Err(SnapshotError::Failed);
        }
        all.insert(key, (group.to_owned(), State::Running));
        Err(SnapshotError::Unknown)
    }

    /// Whether the placeholder is being created.
    pub(crate) fn is_running(&self, key: SnapshotReplicaKey) -> bool {
        matches!(lock(&self.0).get(&key), Some((_, State::Running)))
    }

    /// Whether this process has created the placeholder.
    pub(crate) fn has_succeeded(&self, key: SnapshotReplicaKey) -> bool {
        matches!(lock(&self.0).get(&key), Some((_, State::Finished(_, Ok(_)))))
    }

    /// The placeholder, unless an earlier attempt has taken it.
    pub(super) fn take_vacated(&self, key: SnapshotReplicaKey) -> Option<Vacated> {
        match lock(&self.0).get_mut(&key)? {
            (_, State::Finished(_, Ok(vacated))) => vacated.take(),
            _ => None,
        }
    }
}

/// Drops expired results, and returns the response to a precheck, or `None` if the preparation must start.
fn response(all: &mut Table, key: SnapshotReplicaKey, now: Instant) -> Option<Result<(), SnapshotError>> {
    all.retain(|_, (_, state)| !matches!(state, State::Finished(at, _) if now - *at >= RESULT_TTL));
    let (group, state) = all.get(&key)?;
    let any_running = all
        .values()
        .any(|(of, state)| of == group && *state == State::Running);
    Some(match *state {
        State::Running => Err(SnapshotError::Unknown),
        State::Finished(at, Ok(_)) if any_running && now - at < OTHERS_TIMEOUT => Err(SnapshotError::Unknown),
        State::Finished(_, Ok(_)) => Ok(()),
        State::Finished(_, Err(error)) => Err(error),
    })
}

#[cfg(test)]
mod tests {
    use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
    use uuid::Uuid;

    use super::*;

    const NOT_YET: Option<Result<(), SnapshotError>> = Some(Err(SnapshotError::Unknown));

    fn key(volume: u128) -> SnapshotReplicaKey {
        (
            VolumeId(Uuid::from_u128(volume)),
            SnapshotId(Uuid::nil()),
            ReplicaId(1),
        )
    }

    fn in_one_group<const N: usize>(states: [(SnapshotReplicaKey, State); N]) -> Table {
        Table::from(states.map(|(key, state)| (key, ("vg".to_owned(), state))))
    }

    #[test]
    fn other_volume_groups_are_not_awaited() {
        let now = Instant::now();
        let mut all = in_one_group([(key(1), State::Finished(now, Ok(None)))]);
        all.insert(key(2), ("other".to_owned(), State::Running));
        assert_eq!(response(&mut all, key(1), now), Some(Ok(())));
    }

    #[test]
    fn success_waits_for_other_preparations_but_failure_does_not() {
        let now = Instant::now();
        let mut all = in_one_group([
            (key(1), State::Finished(now, Ok(None))),
            (key(2), State::Running),
            (key(3), State::Finished(now, Err(SnapshotError::NoSpace))),
        ]);
        assert_eq!(response(&mut all, key(1), now), NOT_YET);
        assert_eq!(response(&mut all, key(3), now), Some(Err(SnapshotError::NoSpace)));
        assert_eq!(response(&mut all, key(4), now), None);
        assert_eq!(response(&mut all, key(1), now + OTHERS_TIMEOUT), Some(Ok(())));
        all.remove(&key(2));
        assert_eq!(response(&mut all, key(1), now), Some(Ok(())));
    }

    #[test]
    fn only_finished_preparations_expire() {
        let now = Instant::now();
        let mut all = in_one_group([(key(1), State::Finished(now, Ok(None))), (key(2), State::Running)]);
        assert_eq!(response(&mut all, key(1), now + RESULT_TTL), None);
        assert_eq!(response(&mut all, key(2), now + RESULT_TTL), NOT_YET);
    }
}
