//! The identity of what is volatile under a pool: it names the drives' caches in which acknowledged writes may still be.
//!
//! It has to change whenever one of these writes may be lost, and only then: an engine takes all that it has not had
//! flushed for lost, and fails if no other replica has it. A thin pool may get further drives, and give some up, while it is
//! used. So what it was on is remembered from look to look, beyond this process, as long as the kernel runs:
//!
//! * A drive that was below it is there without a break: whatever became of it in LVM, its cache was not lost.
//! * A drive that is below it now has been there since the last look: what was written to it in between is not lost either. One that
//!   appeared later may have been below it before, and away.
//!
//! A RAID (md) or a drive with several paths is one drive, as long as one of the paths stays. Earlier versions took its disks or paths for drives: see [`Cache::in_drives`].

use serde::{Deserialize, Serialize};
use stor_replication::ids::CacheId;
use uuid::Uuid;

use super::disk::diskseq::Drive;

/// For tests: makes every pool's volatile state look like another one, as after a power cut.
const TEST_CACHE_ID: &str = "STOR_TEST_CACHE_ID";

/// What is remembered of a thin pool, see above.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cache {
    /// What engines are told.
    pub id: CacheId,
    /// The kernel's boot.
    boot: String,
    /// What the pool was on.
    drives: Vec<Drive>,
    /// Of all drives that were there just before that was looked at, the number of the latest.
    latest: u64,
    /// Of each of the drives that several paths lead to, these: one of them has to stay, or the drive may have been without power.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    paths: Vec<Vec<Drive>>,
}

impl Cache {
    /// The record as it would be written now, of a pool that is on `drives` and on no other disks and paths than `disks`: nothing is
    /// missing, so that nothing is lost. One of a pool that lacks any is left as it is, and tells of a loss for the last time.
    #[must_use]
    pub(super) fn in_drives(&self, drives: &[Drive], disks: &[Drive]) -> Self {
        let mut record = self.clone();
        if record.drives == disks {
            record.drives = drives.to_vec();
        }
        record
    }

    /// Of a pool on these drives. `before`: what the last look found.
    pub(super) fn next(
        before: Option<&Self>,
        boot: &str,
        pool: Uuid,
        (latest, drives, paths): (u64, Vec<Drive>, Vec<Vec<Drive>>),
        is_there: impl Fn(Drive) -> bool,
    ) -> Self {
        let boot = kernel(boot);
        let before = before.filter(|before| before.boot == boot);
        let id = before.map_or_else(
            || identity(&boot, &drives, pool),
            |before| {
                let stayed = |drive: &Drive| drives.contains(drive) || is_there(*drive);
                let was_there =
                    |drive: &Drive| before.drives.contains(drive) || drive.appearance <= before.latest;
                let reached = |paths: &Vec<Drive>| paths.iter().any(|path| is_there(*path));
                let stayed = before.drives.iter().all(stayed) && before.paths.iter().all(reached);
                if stayed && drives.iter().all(was_there) {
                    before.id
                } else {
                    // Never one that it had before, whatever the pool is on.
                    identity(&boot, &drives, before.id.0)
                }
            },
        );
        Self {
            id,
            boot,
            drives,
            latest,
            paths,
        }
    }
}

/// The boot, or what stands for it in tests.
pub(super) fn kernel(boot: &str) -> String {
    std::env::var(TEST_CACHE_ID).unwrap_or_else(|_| boot.to_owned())
}

/// Of the volatile state of a pool on these drives.
pub(super) fn identity(boot: &str, drives: &[Drive], pool: Uuid) -> CacheId {
    let mut hash = blake3::Hasher::new();
    hash.update(boot.as_bytes());
    for drive in drives {
        hash.update(&drive.device.to_le_bytes());
        hash.update(&drive.appearance.to_le_bytes());
    }
    hash.update(pool.as_bytes());
    let mut id = [0; 16];
    hash.finalize_xof().fill(&mut id);
    CacheId(uuid::Builder::from_custom_bytes(id).into_uuid())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Device and appearance.
    fn drives(all: &[(u64, u64)]) -> Vec<Drive> {
        let drive = |&(device, appearance): &(u64, u64)| Drive { device, appearance };
        all.iter().map(drive).collect()
    }

    /// The latest drive there is, what a pool is on, and what else is there.
    type Look<'a> = (u64, &'a [(u64, u64)], &'a [(u64, u64)]);

    /// Looks at a pool one time after the other. Whether the identity is the same after each look but the first.
    fn stays(looks: &[Look<'_>]) -> Vec<bool> {
        let (mut before, mut seen, mut same) = (None::<Cache>, Vec::new(), Vec::new());
        for (latest, on, others) in looks {
            let (pool, others) = (Uuid::from_u128(7), drives(others));
            let now = Cache::next(
                before.as_ref(),
                "boot",
                pool,
                (*latest, drives(on), Vec::new()),
                |drive| others.contains(&drive),
            );
            if let Some(before) = &before {
                same.push(before.id == now.id);
            }
            if before.is_none_or(|before| before.id != now.id) {
                assert!(!seen.contains(&now.id), "an identity comes again");
                seen.push(now.id);
            }
            before = Some(now);
        }
        same
    }

    #[test]
    fn a_pool_may_get_further_drives_and_give_some_up() {
        let (a, b, c) = ((1, 1), (2, 2), (3, 9));
        let looks: [Look<'_>; 5] = [
            (2, &[a], &[b]),
            (2, &[a, b], &[]),
            // Plugged in, and used later.
            (9, &[a, b], &[c]),
            (9, &[b, c], &[a]),
            (9, &[b, c], &[]),
        ];
        assert_eq!(stays(&looks), [true; 4]);
    }

    #[test]
    fn a_drive_that_may_have_been_away_is_another_cache() {
        let (a, b) = ((1, 1), (2, 2));
        assert_eq!(stays(&[(2, &[a, b], &[]), (3, &[a, (2, 3)], &[])]), [false]);
        assert_eq!(stays(&[(2, &[a, b], &[]), (2, &[a], &[])]), [false], "it is gone");
        assert_eq!(
            stays(&[(2, &[a, b], &[]), (3, &[a], &[(2, 3)])]),
            [false],
            "and back beside the pool"
        );
        // Between two looks the pool may have got it, written to it and lost it.
        assert_eq!(stays(&[(2, &[a], &[b]), (3, &[a, (2, 3)], &[])]), [false]);
        // Then it is as it was at first, and what it had in between is lost all the same.
        let looks: [Look<'_>; 3] = [(2, &[a], &[b]), (2, &[a, b], &[]), (2, &[a], &[])];
        assert_eq!(stays(&looks), [true, false]);
    }

    /// A pool on a RAID, after an upgrade.
    #[test]
    fn a_record_that_names_the_disks_of_a_raid_tells_of_no_loss_unless_one_is_away() {
        let (pool, raid, disks) = (Uuid::from_u128(7), drives(&[(9, 4)]), drives(&[(1, 1), (2, 2)]));
        // What is below RAID was not known to be there by itself.
        let next = |before: Option<&Cache>, drives: &[Drive]| {
            Cache::next(before, "boot", pool, (2, drives.to_vec(), Vec::new()), |_| false)
        };
        let before = next(None, &disks);
        let after = next(Some(&before.in_drives(&raid, &disks)), &raid);
        assert_eq!((after.id, &after.drives), (before.id, &raid));
        assert_eq!(
            next(Some(&after.in_drives(&raid, &disks[..1])), &raid).id,
            before.id
        );
        let lacking = before.in_drives(&raid, &disks[..1]);
        assert_ne!(next(Some(&lacking), &raid).id, before.id);
    }

    #[test]
    fn a_drive_that_no_path_led_to_was_perhaps_without_power() {
        let (pool, mapped) = (Uuid::from_u128(7), drives(&[(9, 4)]));
        let look = |before: Option<&Cache>, paths: &[(u64, u64)]| {
            let there = drives(paths);
            let now = (9, mapped.clone(), vec![there.clone()]);
            Cache::next(before, "boot", pool, now, |drive| there.contains(&drive))
        };
        let first = look(None, &[(1, 1), (2, 2)]);
        let one_left = look(Some(&first), &[(2, 2)]);
        assert_eq!(one_left.id, first.id);
        let other = look(Some(&one_left), &[(2, 2), (1, 5)]);
        assert_eq!(other.id, first.id, "and a new one beside it");
        assert_ne!(look(Some(&other), &[(1, 6), (2, 7)]).id, first.id);
        assert_ne!(look(Some(&other), &[]).id, first.id);
    }

    #[test]
    fn another_boot_is_another_cache_and_an_older_record_says_nothing() {
        let pool = Uuid::from_u128(7);
        let look = |before: Option<&Cache>, boot: &str| {
            Cache::next(before, boot, pool, (1, drives(&[(1, 1)]), Vec::new()), |_| true)
        };
        let first = look(None, "a");
        assert_eq!(
            first.id,
            identity("a", &drives(&[(1, 1)]), pool),
            "as it always was"
        );
        assert_eq!(look(Some(&first), "a"), first);
        assert_ne!(look(Some(&first), "b").id, first.id);
    }
}
