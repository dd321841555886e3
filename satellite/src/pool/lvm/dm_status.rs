//! What the kernel says of thin pools and the volumes in them: how full they are, whether they work.

use std::collections::BTreeMap;
use std::io;

use stor_device::device_mapper::{self, Target};

/// The unit of lengths in the device mapper.
const SECTOR: u64 = 512;

/// How full a thin pool is, and whether it works.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Fill {
    /// Changes of its volumes that were made.
    pub transaction: u64,
    /// Parts of the metadata in use, and all.
    pub metadata: (u64, u64),
    /// Chunks in use, and all.
    pub data: (u64, u64),
    /// Bytes of all chunks.
    pub size: u64,
    /// `rw`, `ro`, `out_of_data_space`, or `Fail`.
    pub mode: String,
    /// `error` or `queue`, when it is full.
    pub when_full: String,
    /// Its metadata has to be checked before it can be written to again.
    pub needs_check: bool,
    /// A state of its metadata is held to be read: what volumes give back meanwhile stays taken.
    pub held: bool,
}

impl Fill {
    /// Bytes of the chunks that are not in use.
    pub fn free_bytes(&self) -> u64 {
        let (used, all) = self.data;
        let chunk = self.size.checked_div(all).unwrap_or(0);
        all.saturating_sub(used).saturating_mul(chunk)
    }
}

/// Mapped devices, by [`mapped_name`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Mapped(BTreeMap<String, device_mapper::Mapped>);

/// What a mapped device is, without how full it is.
#[derive(PartialEq, Eq, Debug)]
struct Shape<'a> {
    name: &'a str,
    device: u64,
    suspended: bool,
    targets: Vec<(&'a str, u64)>,
}

impl Mapped {
    /// Those of a volume group, as they are now. For one who may not ask there are none: LVM tells him why. Others are not asked
    /// about: whoever asks waits for a thin pool that hangs.
    pub fn now(group: &str) -> io::Result<Self> {
        let start = mapped_name(group, "");
        let is_in = |name: &str| name.strip_prefix(&start).is_some_and(is_volume);
        match device_mapper::all(is_in) {
            Ok(all) => Ok(Self::of(all)),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    /// These.
    pub fn of(all: impl IntoIterator<Item = device_mapper::Mapped>) -> Self {
        Self(all.into_iter().map(|one| (one.name.clone(), one)).collect())
    }

    /// How a thin pool is.
    pub fn pool(&self, group: &str, pool: &str) -> Option<Fill> {
        let name = mapped_name(group, pool);
        let of = |name: &str| self.target(name, "thin-pool");
        let layer = of(&format!("{name}-tpool")).or_else(|| of(&name));
        layer.map(fill)
    }

    /// Bytes that a thin volume has of its own or shares.
    pub fn allocated(&self, group: &str, volume: &str) -> Option<u64> {
        let thin = self.target(&mapped_name(group, volume), "thin")?;
        Some(thin_sectors(thin).saturating_mul(SECTOR))
    }

    /// Whether I/O on any device of a group waits.
    pub fn has_suspended(&self, group: &str) -> bool {
        self.of_group(group).any(|one| one.suspended)
    }

    /// Whether I/O on a volume waits; of a thin pool, on the layer that its volumes are on.
    pub fn is_suspended(&self, group: &str, volume: &str) -> bool {
        let name = mapped_name(group, volume);
        let layer = format!("{name}-tpool");
        let of = |name: &str| self.0.get(name).is_some_and(|one| one.suspended);
        of(&name) || of(&layer)
    }

    /// A thin pool of a group whose metadata is there, and nothing above it: LVM checks that before it starts the pool.
    pub fn checked(&self, group: &str) -> Option<String> {
        let start = mapped_name(group, "");
        self.of_group(group).find_map(|one| {
            let pool = one.name.strip_suffix("_tmeta")?;
            if self.0.contains_key(&format!("{pool}-tpool")) {
                return None;
            }
            Some(pool.strip_prefix(&start)?.replace("--", "-"))
        })
    }

    fn target(&self, name: &str, kind: &str) -> Option<&Target> {
        let targets = &self.0.get(name)?.targets;
        targets.iter().find(|target| target.kind == kind)
    }

    /// Whether the devices of a volume group are the same in both, whatever they hold: nothing was made, removed, renamed,
    /// grown, started or stopped in between.
    pub fn is_like(&self, other: &Self, group: &str) -> bool {
        self.shapes(group).eq(other.shapes(group))
    }

    fn shapes<'a>(&'a self, group: &str) -> impl Iterator<Item = Shape<'a>> {
        self.of_group(group).map(|one| Shape {
            name: &one.name,
            device: one.device,
            suspended: one.suspended,
            targets: one
                .targets
                .iter()
                .map(|target| (target.kind.as_str(), target.sectors))
                .collect(),
        })
    }

    fn of_group(&self, group: &str) -> impl Iterator<Item = &device_mapper::Mapped> {
        let start = mapped_name(group, "");
        let from = self.0.range(start.clone()..);
        from.map_while(move |(name, one)| Some((name.strip_prefix(&start)?, one)))
            .filter(|(rest, _)| is_volume(rest))
            .map(|(_, one)| one)
    }

    /// What every thin volume of a group has, and its thin pools: as long as this is the same, nothing was written that took
    /// space or gave some back.
    pub fn used(&self, group: &str) -> Vec<(String, u64)> {
        let used = |target: &Target| match target.kind.as_str() {
            "thin" => Some(thin_sectors(target)),
            "thin-pool" => Some(fill(target).data.0),
            _ => None,
        };
        self.of_group(group)
            .filter_map(|one| Some((one.name.clone(), one.targets.iter().find_map(used)?)))
            .collect()
    }
}

/// Whether that is what follows the name of a group and a hyphen. No volume's name begins with one: two are one in the name of
/// a group.
fn is_volume(rest: &str) -> bool {
    !rest.starts_with('-')
}

/// The first word of a thin volume's status.
fn thin_sectors(target: &Target) -> u64 {
    let first = target.status.split_ascii_whitespace().next();
    first.and_then(|word| word.parse().ok()).unwrap_or(0)
}

/// Reads a thin pool's status: Documentation/admin-guide/device-mapper/thin-provisioning.rst.
fn fill(pool: &Target) -> Fill {
    let words: Vec<_> = pool.status.split_ascii_whitespace().collect();
    let of = |word: Option<&&str>| -> (u64, u64) {
        let parts = word.and_then(|word| word.split_once('/'));
        let read = |text: &str| text.parse().unwrap_or(0);
        parts.map_or((0, 0), |(used, all)| (read(used), read(all)))
    };
    let has = |wanted: &str| words.contains(&wanted);
    let mode = ["rw", "ro", "out_of_data_space"]
        .into_iter()
        .find(|mode| has(mode));
    Fill {
        transaction: words.first().and_then(|word| word.parse().ok()).unwrap_or(0),
        metadata: of(words.get(1)),
        data: of(words.get(2)),
        size: pool.sectors.saturating_mul(SECTOR),
        mode: mode.unwrap_or("Fail").to_owned(),
        when_full: if has("error_if_no_space") {
            "error"
        } else {
            "queue"
        }
        .to_owned(),
        needs_check: has("needs_check"),
        held: words.get(3).is_some_and(|root| *root != "-"),
    }
}

/// The device mapper's name of a logical volume: hyphens are doubled in it.
pub fn mapped_name(group: &str, volume: &str) -> String {
    format!("{}-{}", group.replace('-', "--"), volume.replace('-', "--"))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Of lines as `dmsetup status` prints them: `NAME: START LENGTH TARGET …`.
    pub(in crate::pool::lvm) fn mapped(lines: &str) -> Mapped {
        let device = |(line, device): (&str, u64)| {
            let (name, rest) = line.split_once(": ").unwrap();
            let mut words = rest.splitn(4, ' ').skip(1);
            let target = Target {
                sectors: words.next().unwrap().parse().unwrap(),
                kind: words.next().unwrap().to_owned(),
                status: words.next().unwrap_or_default().to_owned(),
            };
            device_mapper::Mapped {
                name: name.to_owned(),
                device,
                suspended: false,
                targets: vec![target],
            }
        };
        Mapped::of(lines.lines().zip(1..).map(device))
    }

    #[test]
    fn the_kernels_words_are_read() {
        let mapped = mapped(
            "stor--sp01-stor.0c.r1.data: 0 204800 thin 1792 2047\n\
             stor--sp01-thin: 0 4120576 linear\n\
             stor--sp01-thin-tpool: 0 4120576 thin-pool 2 425/4096 14/32192 - rw no_discard_passdown error_if_no_space - 1024 \n\
             a-b: 0 8 thin-pool 1 1/2 3/3 97 out_of_data_space discard_passdown queue_if_no_space needs_check 1024\n\
             broken-x: 0 8 thin-pool Fail",
        );
        let fill = mapped.pool("stor-sp01", "thin").unwrap();
        assert_eq!((fill.metadata, fill.data), ((425, 4096), (14, 32192)));
        assert_eq!(fill.free_bytes(), (32192 - 14) << 16);
        assert_eq!((fill.mode.as_str(), fill.when_full.as_str()), ("rw", "error"));
        assert!(!fill.needs_check && !fill.held);
        assert_eq!(mapped.allocated("stor-sp01", "stor.0c.r1.data"), Some(1792 * 512));
        assert_eq!(mapped.allocated("stor-sp01", "stor.0c.r1.meta"), None);
        let full = mapped.pool("a", "b").unwrap();
        assert_eq!(
            (full.mode.as_str(), full.when_full.as_str()),
            ("out_of_data_space", "queue")
        );
        assert!(full.needs_check && full.held);
        let broken = mapped.pool("broken", "x").unwrap();
        assert!(broken.mode == "Fail" && !broken.held);
    }

    #[test]
    fn a_thin_pool_waits_when_the_layer_below_its_volumes_does() {
        let mut mapped = mapped(
            "a-x: 0 8 thin 3 7\na-p: 0 8 linear\na-p-tpool: 0 8 thin-pool 7 1/2 3/3\nb-x: 0 8 thin 1 7",
        );
        assert!(!mapped.has_suspended("a") && !mapped.is_suspended("a", "p"));
        mapped.0.get_mut("a-p-tpool").unwrap().suspended = true;
        assert!(mapped.has_suspended("a") && mapped.is_suspended("a", "p"));
        assert!(!mapped.is_suspended("a", "x") && !mapped.has_suspended("b"));
        assert_eq!(mapped.pool("a", "p").unwrap().transaction, 7);
    }

    #[test]
    fn a_thin_pool_is_being_checked_while_only_its_metadata_is_there() {
        let a = "a-p_tdata: 0 8 linear\na-p_tmeta: 0 8 linear\na-p-tpool: 0 8 thin-pool 7 1/2 3/3\n";
        assert_eq!(mapped(a).checked("a"), None);
        let both = mapped(&format!(
            "{a}a-my--pool_tmeta: 0 8 linear\na--b-p_tmeta: 0 8 linear"
        ));
        assert_eq!(both.checked("a").as_deref(), Some("my-pool"));
        assert_eq!(both.checked("a-b").as_deref(), Some("p"));
        assert_eq!(both.checked("b"), None);
    }

    #[test]
    fn a_group_changes_by_what_its_devices_are_and_not_by_what_they_hold() {
        let one = "a-x: 0 8 thin 3 7\na--b-x: 0 8 linear";
        let is_like = |other: &str, group: &str| mapped(one).is_like(&mapped(other), group);
        assert!(is_like("a-x: 0 8 thin 5 7\na--b-x: 0 8 linear", "a"));
        assert!(!is_like("a-x: 0 16 thin 3 7\na--b-x: 0 8 linear", "a"), "grown");
        assert!(!is_like("a-y: 0 8 thin 3 7\na--b-x: 0 8 linear", "a"), "renamed");
        assert!(!is_like("", "a"), "gone");
        // Of other groups.
        assert!(is_like("a-x: 0 8 thin 3 7\na--b-x: 0 9 linear", "a"));
        assert!(!is_like("a-x: 0 8 thin 3 7\na--b-x: 0 9 linear", "a-b"));
        assert_eq!(mapped(one).used("a"), [("a-x".to_owned(), 3)]);
    }
}
