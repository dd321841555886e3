//! The node's disks as they were seen last. `lsblk` looks through everything the system knows of every device; that is done
//! again only when something speaks for a change: other devices, holders, mounts or swap space, other bytes at the beginning of
//! a disk that nobody uses; and otherwise once a minute. The minute begins when two looks in a row agree. What is new is looked at
//! twice at once: what is written to a disk while it is looked at is in the first one's bytes, but not in what it says.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use stor_host::mountinfo;

use super::fingerprint::Content;
use super::lsblk::{self, Disk, DiskError, LSBLK_DEADLINE, Looks, READ_ONLY};
use crate::pool::serial_executor::Turns;

/// For so long it counts though nothing speaks against it.
const COUNTS: Duration = Duration::from_mins(1);

/// Devices that are no disks; what becomes of them, again and again, is no news of the disks.
const OTHERS: [&str; 6] = ["dm-", "mapper/", "nbd", "ublkb", "zram", "ram"];

/// See the head of this file.
#[derive(Clone, Debug, Default)]
pub struct Disks {
    seen: Arc<Mutex<Option<Seen>>>,
    /// A disk may hang: the next look is not begun before the last one has come to its end.
    turns: Turns,
}

#[derive(Debug)]
struct Seen {
    at: Instant,
    /// The look before it has found the same.
    agreed: bool,
    found: Found,
}

#[derive(PartialEq, Eq, Debug)]
struct Found {
    signs: BTreeSet<String>,
    disks: Vec<Disk>,
}

/// What is asked of the machine, but in tests.
trait Machine {
    /// See [`signs`].
    fn signs(&self) -> BTreeSet<String>;
    /// What a disk holds now, as [`Disk::content`] tells it.
    fn content(&self, disk: &Disk) -> Option<Content>;
    /// See [`lsblk::look`].
    fn look(&self) -> Result<Vec<Disk>, DiskError>;
}

struct Here(Looks);

impl Machine for Here {
    fn signs(&self) -> BTreeSet<String> {
        signs(self.0)
    }

    fn content(&self, disk: &Disk) -> Option<Content> {
        lsblk::content(disk.path.as_ref()).ok().flatten()
    }

    fn look(&self) -> Result<Vec<Disk>, DiskError> {
        lsblk::look(self.0)
    }
}

impl Disks {
    /// Lists them. Cancel-safe: what was begun comes to its end on a thread of its own.
    pub async fn list(&self, looks: Looks) -> Result<Vec<Disk>, DiskError> {
        let disks = self.clone();
        let look = move || {
            let (turns, limit) = (disks.turns.clone(), LSBLK_DEADLINE * 2);
            turns.run(limit, move || disks.look(&Here(looks)))
        };
        tokio::task::spawn_blocking(look)
            .await
            .map_err(|_| DiskError::Interrupted)?
            .map_err(|_| DiskError::Deadline)?
    }

    fn look(&self, machine: &impl Machine) -> Result<Vec<Disk>, DiskError> {
        let signs = machine.signs();
        let counts = |seen: &Seen| {
            let is_same = |disk: &Disk| machine.content(disk) == disk.content;
            seen.agreed
                && seen.at.elapsed() < COUNTS
                && seen.found.signs == signs
                && seen.found.disks.iter().all(is_same)
        };
        // Not held meanwhile: a disk may hang.
        let before = self.seen().take();
        let seen = match before {
            Some(seen) if counts(&seen) => seen,
            before => {
                let look = || -> Result<Found, DiskError> {
                    let signs = signs.clone();
                    let disks = machine.look()?;
                    Ok(Found { signs, disks })
                };
                let mut found = look()?;
                let agreed = before.is_some_and(|before| before.found == found);
                if !agreed {
                    found = look()?.after(&found);
                }
                Seen {
                    at: Instant::now(),
                    agreed: agreed && found.is_settled(),
                    found,
                }
            }
        };
        let disks = seen.found.disks.clone();
        *self.seen() = Some(seen);
        Ok(disks)
    }

    fn seen(&self) -> MutexGuard<'_, Option<Seen>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Found {
    /// What was found right after `before`. Of a disk that is being written to nobody knows what it is that he would agree to lose.
    fn after(mut self, before: &Self) -> Self {
        for disk in &mut self.disks {
            let is_same = |before: &Disk| before.path == disk.path && before.content == disk.content;
            if disk.left.is_some() && !before.disks.iter().any(is_same) {
                (disk.in_use, disk.left) = (Some("is being written to".to_owned()), None);
            }
        }
        self
    }

    /// Nobody had a disk for a moment only, such as another who looked.
    fn is_settled(&self) -> bool {
        let passing = |disk: &Disk| {
            let why = disk.in_use.as_deref().filter(|why| *why != READ_ONLY);
            why.is_some() && disk.left.is_none() && disk.content.is_some()
        };
        !self.disks.iter().any(passing)
    }
}

/// Disks and partitions with their sizes and holders, which disk it is, and where they are mounted, as the kernel tells it to everybody.
fn signs(looks: Looks) -> BTreeSet<String> {
    let table = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let mut signs = devices(&table("/proc/partitions"), looks);
    for name in signs.clone() {
        let name = name.rsplit(' ').next().unwrap_or_default();
        let device = Path::new("/sys/class/block").join(name);
        let holders = fs::read_dir(device.join("holders"));
        for holder in holders.into_iter().flatten().flatten() {
            signs.insert(format!("{name} held by {}", holder.file_name().display()));
        }
        // Another number for every disk that comes, also in the place of one of the same size. Partitions have none.
        if let Ok(number) = fs::read_to_string(device.join("diskseq")) {
            signs.insert(format!("{name} is disk {}", number.trim()));
        }
    }
    // Whole lines are compared, so that a change of any field counts.
    let mounts = mountinfo::read().unwrap_or_default();
    signs.extend(uses(&String::from_utf8_lossy(&mounts), looks).map(str::to_owned));
    // Behind the name is how full it is.
    let swaps = table("/proc/swaps");
    signs.extend(
        uses(&swaps, looks).filter_map(|line| Some(line.split_ascii_whitespace().next()?.to_owned())),
    );
    signs
}

fn is_other(name: &str, looks: Looks) -> bool {
    OTHERS.iter().any(|kind| name.starts_with(kind)) || (name.starts_with("loop") && !looks.loops)
}

/// Of `/proc/partitions`: major, minor, size, name.
fn devices(table: &str, looks: Looks) -> BTreeSet<String> {
    let device = |line: &str| {
        let words: Vec<_> = line.split_ascii_whitespace().collect();
        let name = words.get(3).filter(|name| !is_other(name, looks))?;
        (**name != *"name").then(|| words.join(" "))
    };
    table.lines().filter_map(device).collect()
}

/// The lines of a table in which a disk or partition is named.
fn uses(table: &str, looks: Looks) -> impl Iterator<Item = &str> {
    let names = move |line: &&str| {
        let mut devices = line
            .split_ascii_whitespace()
            .filter_map(|word| word.strip_prefix("/dev/"));
        devices.any(|name| !is_other(name, looks))
    };
    table.lines().filter(names)
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::super::identity::Identity;
    use super::*;
    use crate::pool::disk::lsblk::Left;

    #[test]
    fn what_becomes_of_volumes_is_no_news_of_the_disks() {
        let partitions = "major minor  #blocks  name\n\n   8        0   1048576 sda\n   8        1    524288 sda1\n\
             253        3     65536 dm-3\n  43        0     65536 nbd0\n   7        0      1024 loop0\n";
        let found = devices(partitions, Looks::default());
        assert_eq!(
            found,
            ["8 0 1048576 sda", "8 1 524288 sda1"].map(str::to_owned).into()
        );
        assert_eq!(devices(partitions, Looks { loops: true }).len(), 3);
        let mounts = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n23 22 43:0 / /mnt rw - xfs /dev/nbd0 rw\n\
             24 22 0:41 / /proc rw - proc proc rw\n25 22 253:3 / /srv rw - xfs /dev/mapper/vg-lv rw\n";
        let found: Vec<_> = uses(mounts, Looks::default()).collect();
        assert_eq!(found, ["22 1 8:1 / / rw - ext4 /dev/sda1 rw"]);
    }

    /// A machine with one disk: what is on it, why it can't be had, and how often `lsblk` was run.
    #[derive(Default)]
    struct One {
        holds: Cell<u8>,
        in_use: RefCell<Option<String>>,
        signs: Cell<u8>,
        looked: Cell<u32>,
        /// So many times something is written when `lsblk` has looked and nobody else has yet.
        meanwhile: Cell<u8>,
    }

    impl One {
        fn holds(&self) -> Content {
            Content::told(self.holds.get().to_string())
        }
    }

    impl Machine for One {
        fn signs(&self) -> BTreeSet<String> {
            BTreeSet::from([self.signs.get().to_string()])
        }

        fn content(&self, _: &Disk) -> Option<Content> {
            Some(self.holds())
        }

        fn look(&self) -> Result<Vec<Disk>, DiskError> {
            self.looked.set(self.looked.get() + 1);
            let holds = self.holds.get() > 0;
            if let Some(less) = self.meanwhile.get().checked_sub(1) {
                self.meanwhile.set(less);
                self.holds.set(self.holds.get() + 1);
            }
            let left = holds.then(|| Left::Signature("xfs".to_owned()));
            let why = left.as_ref().map(|_| "has a signature (xfs)".to_owned());
            Ok(vec![Disk {
                path: "/dev/sdx".to_owned(),
                size: 1 << 30,
                model: String::new(),
                serial: String::new(),
                identity: Identity::default(),
                rotational: false,
                in_use: self.in_use.borrow().clone().or(why),
                left,
                content: Some(self.holds()),
            }])
        }
    }

    fn times(disks: &Disks, machine: &One) -> u32 {
        for _ in 0..5 {
            disks.look(machine).unwrap();
        }
        machine.looked.take()
    }

    #[test]
    fn disks_are_looked_at_until_two_looks_agree_and_again_when_something_changes() {
        let (disks, machine) = (Disks::default(), One::default());
        assert_eq!(times(&disks, &machine), 3);
        assert_eq!(times(&disks, &machine), 0);
        machine.signs.set(1);
        assert_eq!(times(&disks, &machine), 3, "another device, mount or holder");
        machine.holds.set(2);
        assert_eq!(times(&disks, &machine), 3, "something was written to it");
        *machine.in_use.borrow_mut() = Some(READ_ONLY.to_owned());
        machine.holds.set(0);
        assert_eq!(times(&disks, &machine), 3, "a read-only disk stays one");
    }

    #[test]
    fn a_disk_that_somebody_has_for_a_moment_is_looked_at_again() {
        let (disks, machine) = (Disks::default(), One::default());
        *machine.in_use.borrow_mut() = Some("is used by the kernel".to_owned());
        assert_eq!(times(&disks, &machine), 6);
    }

    /// Nobody is shown a file system with what another one holds.
    #[test]
    fn what_is_written_during_a_look_is_seen_and_none_can_agree_to_lose_it_before() {
        let (disks, machine) = (Disks::default(), One::default());
        let look = || disks.look(&machine).unwrap().remove(0);
        machine.meanwhile.set(1);
        assert_eq!(look().in_use.as_deref(), Some("has a signature (xfs)"));
        machine.meanwhile.set(2);
        machine.signs.set(1);
        let written = look();
        assert_eq!(
            (written.in_use.as_deref(), written.left),
            (Some("is being written to"), None)
        );
        let then = look();
        assert!(
            then.left.is_some() && then.content == Some(machine.holds()),
            "{then:?}"
        );
    }
}
