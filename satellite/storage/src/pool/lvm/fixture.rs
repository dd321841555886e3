//! A machine with a fake `lvm`, and the pools and replicas that tests create on it.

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
use crate::pool::disk::fingerprint::Fingerprint;
use crate::pool::disk::lsblk::{Disk, Leftover};

/// A machine with the fake `lvm`.
pub(crate) struct Machine {
    pub(super) directory: TempDir,
}

impl Machine {
    /// Creates a machine with a pool that contains one replica.
    pub(crate) fn with_replica() -> (Self, ThinStore) {
        let machine = Self::new();
        let store = machine.store(TIMEOUT);
        create_and_claim(&store, &thin(), &disk(None, None)).unwrap();
        create_replica(&store).unwrap();
        (machine, store)
    }

    /// Hides the volume group from LVM, or shows it again.
    pub(crate) fn set_group_visible(&self, visible: bool) {
        let (present, hidden) = (
            self.directory.path().join("vg"),
            self.directory.path().join("away"),
        );
        let (from, to) = if visible {
            (hidden, present)
        } else {
            (present, hidden)
        };
        fs::rename(from, to).unwrap();
    }

    /// Makes every LVM command fail.
    pub(crate) fn break_lvm(&self) {
        fs::set_permissions(
            self.directory.path().join("lvm"),
            fs::Permissions::from_mode(0o644),
        )
        .unwrap();
    }

    /// Simulates a host without LVM.
    pub(crate) fn uninstall_lvm(&self) {
        fs::remove_file(self.directory.path().join("lvm")).unwrap();
    }

    /// Sets the number of missing disks in the volume group.
    pub(crate) fn set_missing_disks(&self, disks: u64) {
        let group = self.directory.path().join("vg/stor-sp01");
        fs::write(group.join("missing"), disks.to_string()).unwrap();
    }

    /// Marks the thin pool as not being on the missing disks.
    pub(crate) fn keep_pool_off_missing_disks(&self) {
        fs::write(self.directory.path().join("vg/stor-sp01/beside"), "").unwrap();
    }

    /// Adds or removes a second volume group with the same name.
    pub(crate) fn set_duplicate_group(&self, duplicate: bool) {
        let mark = self.directory.path().join("vg/stor-sp01/twice");
        if duplicate {
            fs::write(mark, "").unwrap();
        } else {
            fs::remove_file(mark).unwrap();
        }
    }

    pub(crate) fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let machine = Self { directory };
        machine.install_lvm();
        machine
    }

    /// Installs a working fake `lvm`.
    pub(crate) fn install_lvm(&self) {
        let program = self.directory.path().join("lvm");
        fs::write(&program, include_str!("fake-lvm.sh")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// The names of the LVM commands that were run, without arguments.
    pub(crate) fn commands(&self) -> Vec<String> {
        let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
        let command = |line: &str| line.split_whitespace().next().map(str::to_owned);
        log.lines().filter_map(command).collect()
    }

    /// A handle on the pool with its own cache, as a separate process would have.
    pub(crate) fn store(&self, limit: Duration) -> ThinStore {
        ThinStore {
            lvm: Lvm::with(self.directory.path().join("lvm"), limit),
            group: "stor-sp01".to_owned(),
            pool: "thin".to_owned(),
        }
    }

    /// Injects a fault of the given kind at the `nth` change.
    pub(super) fn inject_fault(&self, nth: usize, kind: &str) {
        fs::write(self.directory.path().join("changes"), "0").unwrap();
        fs::write(self.directory.path().join("trouble"), format!("{nth} {kind}\n")).unwrap();
    }

    fn changes(&self) -> usize {
        let text = fs::read_to_string(self.directory.path().join("changes")).unwrap_or_default();
        text.trim().parse().unwrap_or(0)
    }

    /// The complete LVM state, without the random pool id.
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
        wipe_confirmation: None,
    }
}

/// The test device, with confirmation to wipe the contents that [`disk`] reports.
pub(super) fn confirmed_device() -> Device {
    Device {
        wipe_confirmation: Some(WipeConfirmation {
            description: "has a signature (ext4)".to_owned(),
            fingerprint: test_fingerprint(),
        }),
        ..device()
    }
}

fn test_fingerprint() -> Fingerprint {
    Fingerprint::from_text("a-b".to_owned())
}

pub(super) fn disk(in_use: Option<&str>, leftover: Option<Leftover>) -> Disk {
    Disk {
        path: "/dev/sdb".to_owned(),
        size: 1 << 40,
        model: "M".to_owned(),
        serial: "S1".to_owned(),
        in_use: in_use.map(str::to_owned),
        leftover,
        fingerprint: Some(test_fingerprint()),
        ..Disk::default()
    }
}

pub(crate) fn thin() -> ThinSpec {
    ThinSpec {
        group: "stor-sp01".to_owned(),
        pool: "thin".to_owned(),
        devices: vec![device()],
        create: true,
        ..ThinSpec::default()
    }
}

pub(crate) fn spec(thin: &ThinSpec) -> PoolSpec {
    PoolSpec {
        name: "sp01".to_owned(),
        path: "/dev/stor-sp01/thin".into(),
        kind: Kind::Thin(thin.clone()),
    }
}

pub(crate) fn opener() -> OpenContext {
    OpenContext {
        node: "s1".to_owned(),
        cluster: "c".to_owned(),
        ..OpenContext::default()
    }
}

/// Disk operations that panic if a disk is scanned or wiped.
pub(super) fn no_disk_ops() -> destroy::DiskOps<'static> {
    destroy::DiskOps {
        scan: &|_| panic!("unexpected disk scan"),
        has_pool_metadata: &|_, _| false,
        wipe: &|path| panic!("unexpected wipe of {}", path.display()),
        overwrite: &|disk| panic!("unexpected overwrite of {}", disk.path),
    }
}

pub(super) fn create_and_claim(store: &ThinStore, thin: &ThinSpec, found: &Disk) -> Result<Uuid, ThinError> {
    create_with_wipe(store, thin, found, &|_| panic!("unexpected overwrite of a disk"))
}

pub(super) fn create_with_wipe(
    store: &ThinStore,
    thin: &ThinSpec,
    found: &Disk,
    overwrite: &dyn Fn(&Disk) -> std::io::Result<bool>,
) -> Result<Uuid, ThinError> {
    // A physical volume is reported with the LVM signature.
    let scan = |_: &[&str]| {
        let mut found = found.clone();
        if report::disks(&store.lvm).is_ok_and(|all| !all.is_empty()) {
            found.in_use = Some("has a signature (LVM2_member)".to_owned());
            found.leftover = Some(Leftover::Signature("LVM2_member".to_owned()));
        }
        Ok(vec![found])
    };
    let disks = destroy::DiskOps {
        scan: &scan,
        overwrite,
        ..no_disk_ops()
    };
    let spec = spec(thin);
    create::create_if_requested(store, thin, &spec, &opener(), disks)?;
    create::claim(store, thin, &spec, &opener())
}

pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);
const SHORT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Runs `work` with a fault at each of its changes, and retries it without the fault. The final state must
/// equal that of a run without faults. `before` runs first, without faults. Returns the number of changes.
pub(crate) fn at_each_step(
    kinds: &[&str],
    before: impl Fn(&ThinStore),
    work: impl Fn(&ThinStore) -> Result<(), ThinError>,
) -> usize {
    let undisturbed = Machine::new();
    before(&undisturbed.store(TIMEOUT));
    undisturbed.inject_fault(0, "none");
    work(&undisturbed.store(TIMEOUT)).unwrap();
    let steps = undisturbed.changes();
    let expected = undisturbed.state();
    for kind in kinds {
        for nth in 1..=steps {
            let machine = Machine::new();
            before(&machine.store(TIMEOUT));
            machine.inject_fault(nth, kind);
            let limit = if *kind == "hang" { SHORT_TIMEOUT } else { TIMEOUT };
            let first = work(&machine.store(limit));
            assert!(
                first.is_err() || *kind == "half" || machine.state() == expected,
                "the fault {kind} at change {nth} was not detected"
            );
            machine.inject_fault(0, "none");
            work(&machine.store(TIMEOUT)).unwrap_or_else(|error| panic!("{kind} at change {nth}: {error}"));
            assert_eq!(machine.state(), expected, "{kind} at change {nth}");
        }
    }
    steps
}

pub(crate) fn create_pool(store: &ThinStore) {
    assert_ne!(
        create_and_claim(store, &thin(), &disk(None, None)).unwrap(),
        Uuid::nil()
    );
}

pub(crate) fn replica() -> (VolumeId, ReplicaId) {
    (VolumeId(Uuid::from_u128(7)), ReplicaId(2))
}

/// Creates a replica's volumes as the replica server does, but writes no metadata.
pub(crate) fn create_replica(store: &ThinStore) -> Result<(), ThinError> {
    let (volume, replica) = replica();
    let found = store.find(volume, replica)?;
    if found.is_ready() {
        return Ok(());
    }
    store.remove(&found)?;
    for part in [Part::Data, Part::Meta] {
        store.create_volume(&ThinStore::name(volume, replica, part), 1 << 20)?;
    }
    store.finish(volume, replica)
}
