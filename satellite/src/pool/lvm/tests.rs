//! Making and unmaking pools and replicas with an `lvm` that dies or hangs at each of its commands: what is done again
//! comes to the same end. What LVM itself does is tested with the real one, in a virtual machine.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use stor_replication::ids::{ReplicaId, VolumeId};
use tempfile::TempDir;

use super::*;
use crate::pool::Kind;
use crate::pool::disk::fingerprint::Content;
use crate::pool::disk::identity::Identity;
use crate::pool::disk::lsblk::{Disk, Left};

/// A machine with the fake `lvm`.
pub(crate) struct Machine {
    directory: TempDir,
}

impl Machine {
    /// With a pool and a replica in it.
    pub(crate) fn with_replica() -> (Self, ThinRoom) {
        let machine = Self::new();
        let room = machine.room(LIMIT);
        make(&room, &thin(), &disk(None, None)).unwrap();
        make_replica(&room).unwrap();
        (machine, room)
    }

    /// LVM shows the volume group no more, or again.
    pub(crate) fn shows_group(&self, shows: bool) {
        let (there, away) = (
            self.directory.path().join("vg"),
            self.directory.path().join("away"),
        );
        let (from, to) = if shows { (away, there) } else { (there, away) };
        fs::rename(from, to).unwrap();
    }

    /// Nothing can be asked of LVM any more.
    pub(crate) fn is_silent(&self) {
        fs::set_permissions(
            self.directory.path().join("lvm"),
            fs::Permissions::from_mode(0o644),
        )
        .unwrap();
    }

    /// It is not installed.
    pub(crate) fn has_no_lvm(&self) {
        fs::remove_file(self.directory.path().join("lvm")).unwrap();
    }

    /// So many disks of the volume group are away.
    pub(crate) fn lacks(&self, disks: u64) {
        let group = self.directory.path().join("vg/stor-sp01");
        fs::write(group.join("missing"), disks.to_string()).unwrap();
    }

    /// The thin pool is on others than those that are away.
    pub(crate) fn lacks_only_others(&self) {
        fs::write(self.directory.path().join("vg/stor-sp01/beside"), "").unwrap();
    }

    /// Another disk brings a volume group of the same name, or goes again.
    pub(crate) fn has_group_twice(&self, twice: bool) {
        let mark = self.directory.path().join("vg/stor-sp01/twice");
        if twice {
            fs::write(mark, "").unwrap();
        } else {
            fs::remove_file(mark).unwrap();
        }
    }

    pub(crate) fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let machine = Self { directory };
        machine.answers();
        machine
    }

    /// LVM can be asked.
    pub(crate) fn answers(&self) {
        let program = self.directory.path().join("lvm");
        fs::write(&program, include_str!("fake-lvm.sh")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// The commands that LVM was given, without what they are about.
    pub(crate) fn commands(&self) -> Vec<String> {
        let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
        let command = |line: &str| line.split_whitespace().next().map(str::to_owned);
        log.lines().filter_map(command).collect()
    }

    /// The pool, for a process of its own.
    pub(crate) fn room(&self, limit: Duration) -> ThinRoom {
        ThinRoom {
            lvm: Lvm::with(self.directory.path().join("lvm"), limit),
            group: "stor-sp01".to_owned(),
            pool: "thin".to_owned(),
        }
    }

    /// The change at which something happens, and what.
    pub(super) fn trouble(&self, nth: usize, what: &str) {
        fs::write(self.directory.path().join("changes"), "0").unwrap();
        fs::write(self.directory.path().join("trouble"), format!("{nth} {what}\n")).unwrap();
    }

    fn changes(&self) -> usize {
        let text = fs::read_to_string(self.directory.path().join("changes")).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    }

    /// Everything there is, but for the id that is drawn.
    pub(crate) fn state(&self) -> Vec<String> {
        let mut all = Vec::new();
        for part in ["vg", "pv"] {
            walk(&self.directory.path().join(part), part, &mut all);
        }
        all.sort();
        all
    }
}

fn walk(path: &Path, name: &str, all: &mut Vec<String>) {
    if path.is_dir() {
        if name.contains('/') {
            all.push(name.to_owned());
        }
        for entry in fs::read_dir(path).unwrap() {
            let entry = entry.unwrap();
            walk(
                &entry.path(),
                &format!("{name}/{}", entry.file_name().display()),
                all,
            );
        }
    } else if let Ok(text) = fs::read_to_string(path) {
        let mut lines: Vec<_> = text
            .lines()
            .map(|line| {
                if line.starts_with("stor.id=") {
                    "stor.id"
                } else {
                    line
                }
            })
            .collect();
        lines.sort_unstable();
        all.push(format!("{name}: {}", lines.join(" ")));
    }
}

pub(super) fn device() -> Device {
    Device {
        path: "/dev/sdb".to_owned(),
        size: 1 << 40,
        model: "M".to_owned(),
        serial: "S1".to_owned(),
        identity: None,
        consent: None,
    }
}

/// The disk, with consent to lose what [`disk`] has when something is on it.
pub(super) fn agreed() -> Device {
    Device {
        consent: Some(Consent {
            shown: "has a signature (ext4)".to_owned(),
            content: held(),
        }),
        ..device()
    }
}

fn held() -> Content {
    Content::told("a-b".to_owned())
}

pub(super) fn disk(in_use: Option<&str>, left: Option<Left>) -> Disk {
    Disk {
        path: "/dev/sdb".to_owned(),
        size: 1 << 40,
        model: "M".to_owned(),
        serial: "S1".to_owned(),
        identity: Identity::default(),
        rotational: false,
        in_use: in_use.map(str::to_owned),
        left,
        content: Some(held()),
    }
}

pub(crate) fn thin() -> Thin {
    Thin {
        group: "stor-sp01".to_owned(),
        pool: "thin".to_owned(),
        devices: vec![device()],
        make: true,
        ..Thin::default()
    }
}

pub(crate) fn spec(thin: &Thin) -> PoolSpec {
    PoolSpec {
        name: "sp01".to_owned(),
        path: "/dev/stor-sp01/thin".into(),
        kind: Kind::Thin(thin.clone()),
    }
}

pub(crate) fn opener() -> Opener {
    Opener {
        node: "s1".to_owned(),
        cluster: "c".to_owned(),
        ..Opener::default()
    }
}

/// Nothing may be done with disks.
pub(super) fn none() -> destroy::Disks<'static> {
    destroy::Disks {
        look: &|_| panic!("disks are looked at without need"),
        tells_of: &|_, _| false,
        wipe: &|path| panic!("{} is wiped without need", path.display()),
        overwrite: &|disk| panic!("{} is overwritten without need", disk.path),
    }
}

pub(super) fn make(room: &ThinRoom, thin: &Thin, found: &Disk) -> Result<Uuid, ThinError> {
    make_wiping(room, thin, found, &|_| {
        panic!("a disk is overwritten without need")
    })
}

fn make_wiping(
    room: &ThinRoom,
    thin: &Thin,
    found: &Disk,
    overwrite: &dyn Fn(&Disk) -> std::io::Result<bool>,
) -> Result<Uuid, ThinError> {
    // What LVM has in its hands is seen as such.
    let look = |_: &[&str]| {
        let mut found = found.clone();
        if report::disks(&room.lvm).is_ok_and(|all| !all.is_empty()) {
            found.in_use = Some("has a signature (LVM2_member)".to_owned());
            found.left = Some(Left::Signature("LVM2_member".to_owned()));
        }
        Ok(vec![found])
    };
    let disks = destroy::Disks {
        look: &look,
        overwrite,
        ..none()
    };
    let spec = spec(thin);
    create::make_if_asked(room, thin, &spec, &opener(), disks)?;
    create::take(room, thin, &spec, &opener())
}

pub(crate) const LIMIT: Duration = Duration::from_mins(1);
const SHORT: Duration = Duration::from_millis(1500);

/// Runs `work` with trouble at each of its changes, then again without: it must come to the end that it comes to
/// undisturbed. `before` is done first, undisturbed. Returns how many changes there are.
pub(crate) fn at_each_step(
    kinds: &[&str],
    before: impl Fn(&ThinRoom),
    work: impl Fn(&ThinRoom) -> Result<(), ThinError>,
) -> usize {
    let undisturbed = Machine::new();
    before(&undisturbed.room(LIMIT));
    undisturbed.trouble(0, "none");
    work(&undisturbed.room(LIMIT)).unwrap();
    let steps = undisturbed.changes();
    let expected = undisturbed.state();
    for kind in kinds {
        for nth in 1..=steps {
            let machine = Machine::new();
            before(&machine.room(LIMIT));
            machine.trouble(nth, kind);
            let limit = if *kind == "hang" { SHORT } else { LIMIT };
            let first = work(&machine.room(limit));
            assert!(
                first.is_err() || *kind == "half" || machine.state() == expected,
                "{kind} at change {nth} was not noticed"
            );
            machine.trouble(0, "none");
            work(&machine.room(LIMIT)).unwrap_or_else(|error| panic!("{kind} at change {nth}: {error}"));
            assert_eq!(machine.state(), expected, "{kind} at change {nth}");
        }
    }
    steps
}

#[test]
fn a_pool_whose_making_was_cut_short_anywhere_is_made_by_doing_it_again() {
    let work = |room: &ThinRoom| make(room, &thin(), &disk(None, None)).map(drop);
    let steps = at_each_step(&["before", "after", "half"], |_| {}, work);
    assert_eq!(steps, 5, "group, pool, errorwhenfull, whose it is, complete");
}

#[test]
fn a_new_group_is_not_activated_at_boot_where_lvm_has_the_option() {
    for (is_old, expected) in [(false, &[true][..]), (true, &[true, false])] {
        let machine = Machine::new();
        if is_old {
            fs::write(machine.directory.path().join("old"), "").unwrap();
        }
        make(&machine.room(LIMIT), &thin(), &disk(None, None)).unwrap();
        let log = fs::read_to_string(machine.directory.path().join("log")).unwrap();
        let attempts = log.lines().filter(|line| line.starts_with("vgcreate"));
        let has_option: Vec<_> = attempts
            .map(|line| line.contains("--setautoactivation n"))
            .collect();
        assert_eq!(has_option, expected);
    }
}

#[test]
fn a_pool_whose_making_hangs_is_made_by_doing_it_again() {
    let work = |room: &ThinRoom| make(room, &thin(), &disk(None, None)).map(drop);
    at_each_step(&["hang"], |_| {}, work);
}

#[test]
fn a_pool_whose_end_was_cut_short_anywhere_leaves_nothing() {
    let steps = at_each_step(&["before", "after"], make_pool, |room| {
        destroy::unmake(room, &|_| Ok(()))?;
        // The label of a disk in no group counts as an unused disk; it is the only thing that may be left.
        let idle = report::disks(&room.lvm)?;
        for (path, _) in idle {
            room.change("pvremove", &[&path])?;
        }
        Ok(())
    });
    assert_eq!(steps, 4);
}

/// The next process opens what can be opened, and otherwise gives up what is left.
#[test]
fn a_pool_whose_end_was_cut_short_is_given_up_by_the_next_process() {
    let id = std::cell::Cell::new(Uuid::nil());
    let before = |room: &ThinRoom| id.set(make(room, &thin(), &disk(None, None)).unwrap());
    let steps = at_each_step(&["before", "after", "half"], before, |room| {
        let (thin, known) = (thin(), Some(id.get()));
        let opener = Opener { known, ..opener() };
        match create::take(
            room,
            &Thin {
                make: false,
                ..thin.clone()
            },
            &spec(&thin),
            &opener,
        ) {
            Ok(_) => destroy::unmake(room, &|_| Ok(())),
            Err(ThinError::Command(error)) => Err(error.into()),
            Err(_) => destroy::unmake_rest(
                room,
                &spec(&thin),
                &thin,
                &opener,
                destroy::Disks {
                    look: &|_| Ok(vec![disk(Some("holds data"), Some(Left::Data))]),
                    tells_of: &|_, _| true,
                    wipe: &|_| Ok(()),
                    ..none()
                },
            ),
        }
    });
    assert_eq!(steps, 4);
}

/// Goes on with giving up a pool of which only its disk is left, where LVM's old text still names it. Returns whether
/// the disk was wiped.
fn wiped(room: &ThinRoom, id: Uuid, found: &Disk) -> bool {
    let wiped = std::cell::Cell::new(false);
    let disks = destroy::Disks {
        look: &|_| Ok(vec![found.clone()]),
        tells_of: &|_, _| true,
        wipe: &|_| {
            wiped.set(true);
            Ok(())
        },
        ..none()
    };
    let opener = Opener {
        known: Some(id),
        ..opener()
    };
    destroy::unmake_rest(room, &spec(&thin()), &thin(), &opener, disks).unwrap();
    wiped.get()
}

#[test]
fn a_disk_that_is_anothers_by_now_is_left_alone() {
    let machine = Machine::new();
    let room = machine.room(LIMIT);
    let id = make(&room, &thin(), &disk(None, None)).unwrap();
    destroy::unmake(&room, &|_| Ok(())).unwrap();
    let signature = |name: &str| Some(Left::Signature(name.to_owned()));
    for (why, left, expected) in [
        ("is mounted on /data", None, false),
        ("has 1 partition", Some(Left::Partitions), false),
        ("has a signature (ext4)", signature("ext4"), false),
        ("has a signature (LVM2_member)", signature("LVM2_member"), true),
        ("holds data in its first 128 KiB", Some(Left::Data), true),
    ] {
        assert_eq!(wiped(&room, id, &disk(Some(why), left)), expected, "it {why}");
    }
    let elsewhere = Disk {
        path: "/dev/sdz".to_owned(),
        ..disk(None, None)
    };
    assert!(!wiped(&room, id, &elsewhere), "nothing is known of it");
    // In a group, be it of the same name or not; nothing in it is active, so that nobody holds the disk.
    let in_lvm = disk(Some("has a signature (LVM2_member)"), signature("LVM2_member"));
    for group in ["theirs", "stor-sp01"] {
        room.change("vgcreate", &["--addtag", "theirs", group, "/dev/sdb"])
            .unwrap();
        let before = machine.state();
        assert!(!wiped(&room, id, &in_lvm), "a disk of group {group}");
        assert_eq!(machine.state(), before);
        room.change("vgremove", &[group]).unwrap();
    }
    // In none, it is what a removal that was cut short has left.
    assert!(wiped(&room, id, &in_lvm));
    assert!(report::disks(&room.lvm).unwrap().is_empty());
}

pub(crate) fn make_pool(room: &ThinRoom) {
    assert_ne!(make(room, &thin(), &disk(None, None)).unwrap(), Uuid::nil());
}

pub(crate) fn replica() -> (VolumeId, ReplicaId) {
    (VolumeId(Uuid::from_u128(7)), ReplicaId(2))
}

/// As the replica server does it, without what it writes.
pub(crate) fn make_replica(room: &ThinRoom) -> Result<(), ThinError> {
    let (volume, replica) = replica();
    let found = room.find(volume, replica)?;
    if found.is_ready() {
        return Ok(());
    }
    room.remove(&found)?;
    for part in [Part::Data, Part::Meta] {
        room.carve(&ThinRoom::name(volume, replica, part), 1 << 20)?;
    }
    room.finish(volume, replica)
}

#[test]
fn a_replica_whose_making_or_removal_was_cut_short_comes_to_the_same_end() {
    assert_eq!(at_each_step(&["before", "after"], make_pool, make_replica), 3);
    let with_replica = |room: &ThinRoom| {
        make_pool(room);
        make_replica(room).unwrap();
    };
    let removed = at_each_step(&["before", "after"], with_replica, |room| {
        let found = room.find(replica().0, replica().1)?;
        room.remove(&found)
    });
    assert_eq!(removed, 3);
}

#[test]
fn what_is_not_ours_is_left_alone() {
    let machine = Machine::new();
    let room = machine.room(LIMIT);
    for (found, wanted) in [
        (disk(Some("is mounted on /data"), None), "is mounted on /data"),
        (
            disk(Some("has 2 partitions"), Some(Left::Partitions)),
            "has 2 partitions",
        ),
        (
            Disk {
                serial: "S2".to_owned(),
                ..disk(None, None)
            },
            "not the disk that was chosen",
        ),
        (
            Disk {
                path: "/dev/sdc".to_owned(),
                ..disk(None, None)
            },
            "is not there",
        ),
    ] {
        let error = make(&room, &thin(), &found).unwrap_err().to_string();
        assert!(error.contains(wanted), "{error}");
    }
    // Consent to wiping is none to take what is used.
    let wipe = Thin {
        devices: vec![agreed()],
        ..thin()
    };
    let error = make(&room, &wipe, &disk(Some("is mounted on /data"), None)).unwrap_err();
    assert!(matches!(error, ThinError::Disk { .. }), "{error}");
    assert!(machine.state().is_empty());
    // A group of the same name that somebody else made.
    room.change("vgcreate", &["stor-sp01", "/dev/sdz"]).unwrap();
    let error = make(&room, &thin(), &disk(None, None)).unwrap_err();
    assert!(matches!(error, ThinError::Taken { .. }), "{error}");
    room.change(
        "lvcreate",
        &["--type", "thin-pool", "--name", "thin", "stor-sp01"],
    )
    .unwrap();
    let there = Thin {
        devices: Vec::new(),
        ..thin()
    };
    let error = make(&room, &there, &disk(None, None)).unwrap_err();
    assert!(matches!(error, ThinError::Foreign { .. }), "{error}");
    let consented = Thin {
        adopt: true,
        ..there.clone()
    };
    let before = machine.state();
    let id = make(&room, &consented, &disk(None, None)).unwrap();
    assert_eq!(
        make(&room, &there, &disk(None, None)).unwrap(),
        id,
        "it is ours from then on"
    );
    // Given back, the group stays, with a pool that says nothing of us.
    destroy::unmake(&room, &|_| Ok(())).unwrap();
    let mut left = machine.state();
    left.retain(|line| !line.ends_with("full: error"));
    assert_eq!(left, before);
}

#[test]
fn of_disks_that_look_the_same_only_the_one_that_was_chosen_is_wiped() {
    let identity = |wwid: &str, boot: &str, number| Identity {
        wwid: wwid.to_owned(),
        boot: boot.to_owned(),
        number,
    };
    let ext4 = disk(
        Some("has a signature (ext4)"),
        Some(Left::Signature("ext4".to_owned())),
    );
    for (serial, chosen, now, refused) in [
        ("", Some(identity("", "a", 7)), identity("", "a", 7), None),
        (
            "",
            Some(identity("", "a", 7)),
            identity("", "a", 8),
            Some("number 8 of boot a now, and was"),
        ),
        (
            "S1",
            Some(identity("", "a", 7)),
            identity("", "a", 8),
            Some("not the disk that was chosen"),
        ),
        (
            "",
            Some(identity("", "a", 7)),
            identity("", "b", 7),
            Some("can't be known"),
        ),
        ("S1", Some(identity("", "a", 7)), identity("", "b", 9), None),
        ("", Some(identity("w", "a", 7)), identity("w", "b", 9), None),
        (
            "",
            Some(identity("w", "a", 7)),
            identity("x", "b", 9),
            Some("WWID \"x\""),
        ),
        // On an older kernel.
        ("", Some(identity("", "a", 0)), identity("", "b", 0), None),
    ] {
        let machine = Machine::new();
        let case = format!("{serial:?} {chosen:?} {now:?}");
        let device = Device {
            serial: serial.to_owned(),
            identity: chosen,
            ..agreed()
        };
        let wish = Thin {
            devices: vec![device],
            ..thin()
        };
        let found = Disk {
            serial: serial.to_owned(),
            identity: now,
            ..ext4.clone()
        };
        let wiped = std::cell::Cell::new(false);
        let made = make_wiping(&machine.room(LIMIT), &wish, &found, &|_| {
            wiped.set(true);
            Ok(true)
        });
        assert_eq!(wiped.get(), refused.is_none(), "{case}");
        match (made, refused) {
            (Ok(_), None) => {}
            (Err(error), Some(wanted)) => assert!(error.to_string().contains(wanted), "{case}: {error}"),
            other => panic!("{case}: {other:?}"),
        }
    }
}

/// After a restart, nothing is lost with a disk that holds nothing.
#[test]
fn an_empty_disk_needs_no_name_that_lasts() {
    let identity = |boot: &str| Identity {
        boot: boot.to_owned(),
        number: 7,
        ..Identity::default()
    };
    let mut wish = thin();
    wish.devices[0].serial.clear();
    wish.devices[0].identity = Some(identity("a"));
    let found = Disk {
        serial: String::new(),
        identity: identity("b"),
        ..disk(None, None)
    };
    make(&Machine::new().room(LIMIT), &wish, &found).unwrap();
}

#[test]
fn a_pool_of_a_lost_cluster_is_taken_over_with_consent_under_the_same_names() {
    let machine = Machine::new();
    let room = machine.room(LIMIT);
    let id = make(&room, &thin(), &disk(None, None)).unwrap();
    let take = |adopt, node: &str, cluster: &str, known| {
        let there = Thin {
            devices: Vec::new(),
            adopt,
            ..thin()
        };
        let opener = Opener {
            node: node.to_owned(),
            cluster: cluster.to_owned(),
            known,
            ..opener()
        };
        create::take(&room, &there, &spec(&there), &opener)
    };
    let is_refused = |taken: Result<Uuid, ThinError>| matches!(taken, Err(ThinError::Used { .. }));
    assert!(is_refused(take(false, "s1", "d", None)));
    assert!(is_refused(take(true, "s2", "d", None)));
    assert_eq!(take(true, "s1", "d", None).unwrap(), id);
    assert_eq!(take(false, "s1", "d", Some(id)).unwrap(), id);
    let group = report::group(&room.lvm, &room.group).unwrap().unwrap();
    assert_eq!(group.tagged("stor.cluster"), Some("d"));
    // The former cluster's own consent does not take it back.
    assert!(is_refused(take(true, "s1", "c", Some(id))));
}

#[test]
fn a_pool_of_another_node_or_cluster_is_refused_and_one_that_is_away_is_not_made_anew() {
    let machine = Machine::new();
    let room = machine.room(LIMIT);
    let id = make(&room, &thin(), &disk(None, None)).unwrap();
    let there = Thin {
        devices: Vec::new(),
        ..thin()
    };
    let take = |opener: Opener| create::take(&room, &there, &spec(&there), &opener);
    for other in [
        Opener {
            node: "s2".to_owned(),
            ..opener()
        },
        Opener {
            cluster: "d".to_owned(),
            ..opener()
        },
    ] {
        assert!(matches!(take(other), Err(ThinError::Used { .. })));
    }
    let known = |id| Opener {
        known: Some(id),
        ..opener()
    };
    assert_eq!(take(known(id)).unwrap(), id);
    assert!(matches!(
        take(known(Uuid::nil())),
        Err(ThinError::Exchanged { .. })
    ));
    machine.shows_group(false);
    let disks = destroy::Disks {
        look: &|_| Ok(vec![disk(None, None)]),
        ..none()
    };
    create::make_if_asked(&room, &thin(), &spec(&thin()), &known(id), disks).unwrap();
    assert!(matches!(take(known(id)), Err(ThinError::Gone { .. })));
    assert!(machine.state().is_empty(), "nothing was made in its place");
}
