//! Feature negotiation for the satellite session.
//!
//! The satellite lists its features in `Hello`, and the controller answers in `Welcome` with those that both
//! sides support. Release 0.1.0 sends neither field, which reads as no features. A new field that the other side
//! may safely ignore needs no feature. Anything that the other side must act on does.

/// A set of session features. A bit is never reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Features(u64);

impl Features {
    /// The satellite reports the state of its engines' replica connections and of its state directory.
    pub const FAULT_REPORTS: Self = Self(1);

    /// The satellite abandons a pool's previous storage when `Pool.replaces` is set.
    pub const POOL_REPLACEMENT: Self = Self(1 << 8);

    /// The satellite can fetch a snapshot into a pool without a replica of its volume, and restore from it there.
    pub const SNAPSHOT_TRANSFER: Self = Self(1 << 9);

    /// The satellite runs backup jobs and requests to remotes.
    pub const BACKUPS: Self = Self(1 << 10);

    /// The satellite acts on `Engine.sector_size` and `Engine.wrapped_key`.
    pub const VOLUME_FORMATS: Self = Self(1 << 11);

    /// After the first whole message, both sides send only changes: `StatusDelta` and `DesiredDelta`.
    pub const DELTAS: Self = Self(1 << 12);

    /// The satellite reports the builds of its engines and acts on `Engine.change`.
    pub const ENGINE_CHANGES: Self = Self(1 << 13);

    /// The satellite runs with `--rejoin`, so its node may be deleted while it is offline.
    pub const REJOIN: Self = Self(1 << 14);

    /// The satellite performs a `CheckRequest`, and its replica server responds to `Echo` requests.
    pub const NODE_CHECK: Self = Self(1 << 15);

    /// The satellite writes and reads the chunks of imports and exports.
    pub const TRANSFERS: Self = Self(1 << 16);

    /// The satellite acts on `Engine.drbd_name` and `Engine.filesystem`.
    pub const DRBD_DEVICES: Self = Self(1 << 17);

    /// The satellite responds to a `ProbeRequest`.
    pub const REPLICA_PROBE: Self = Self(1 << 18);

    /// The satellite acts on `Replica.checksums`, `Scrub.accept`, `SnapshotReplica.verify` and `SnapshotReplica.repair`.
    pub const CHECKSUMS: Self = Self(1 << 19);

    /// The satellite acts on `Engine.freeze`.
    pub const FREEZE: Self = Self(1 << 24);

    /// The satellite reports `Status.gateway` and acts on `Engine.target`.
    pub const TARGETS: Self = Self(1 << 25);

    /// The satellite restores backups into existing volumes, lists a volume's history in a remote, and honours the
    /// lineage of backups and the proxy and addressing style of remotes.
    pub const MIRRORS: Self = Self(1 << 26);

    /// The satellite stores the sequence number and the configuration of a backup, exchanges site files, and claims
    /// promotions.
    pub const SITES: Self = Self(1 << 27);

    /// The satellite responds to a `ScanRequest`, and acts on `Pool.extension`.
    pub const POOL_DISKS: Self = Self(1 << 28);

    /// Every feature of this version.
    pub const SUPPORTED: Self = Self(
        Self::FAULT_REPORTS.0
            | Self::POOL_REPLACEMENT.0
            | Self::SNAPSHOT_TRANSFER.0
            | Self::BACKUPS.0
            | Self::NODE_CHECK.0
            | Self::DELTAS.0
            | Self::ENGINE_CHANGES.0
            | Self::TRANSFERS.0
            | Self::REJOIN.0
            | Self::REPLICA_PROBE.0
            | Self::CHECKSUMS.0
            | Self::FREEZE.0
            | Self::TARGETS.0
            | Self::MIRRORS.0
            | Self::SITES.0
            | Self::POOL_DISKS.0
            | Self::DRBD_DEVICES.0
            | Self::VOLUME_FORMATS.0,
    );

    /// The features that this version shares with a peer that announced `bits`.
    pub fn shared_with(bits: u64) -> Self {
        Self(bits & Self::SUPPORTED.0)
    }

    /// Whether all of `features` are in the set.
    pub fn contains(self, features: Self) -> bool {
        self.0 & features.0 == features.0
    }

    /// The set without `features`.
    #[must_use]
    pub fn without(self, features: Self) -> Self {
        Self(self.0 & !features.0)
    }

    /// The value of the protobuf field.
    pub fn bits(self) -> u64 {
        self.0
    }
}
