//! Model configurations. Each one bounds the events in a trace and is searched exhaustively.

use crate::state::BUDGETS;

/// The bounds of one search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scope {
    /// The name of the configuration.
    pub name: &'static str,
    /// A summary of the events that the configuration allows.
    pub description: &'static str,
    /// Number of replicas.
    pub replicas: usize,
    /// Whether the last replica has just been removed. Otherwise all are in sync initially.
    pub starts_degraded: bool,
    /// Maximum number of engines. The first one is serving initially.
    pub epochs: usize,
    /// Maximum number of client writes.
    pub writes: u8,
    /// The highest membership version. Each removal and each addition increments the version.
    pub configs: u8,
    /// The volume's `min_in_sync`.
    pub minimum: u8,
    /// Whether a later engine may serve a new client.
    pub fresh: bool,
    /// Whether a later engine may inherit the client of its predecessor.
    pub inherit: bool,
    /// Whether an engine keeps running after an engine with a new client has superseded it.
    pub zombies: bool,
    /// Whether flushes and writes may be in flight concurrently.
    pub overlap: bool,
    /// Whether an intact replica that is offline always returns in time. If so, no removal excuses a loss.
    pub returns_in_time: bool,
    /// Maximum number of each event, in this order: power losses, broken connections, restarts of a replica's
    /// process, failed flushes, snapshots, switchovers, catalogue restores, flushes.
    pub budgets: [u8; BUDGETS],
}

impl Scope {
    const BASE: Self = Self {
        name: "",
        description: "",
        replicas: 2,
        starts_degraded: false,
        epochs: 2,
        writes: 2,
        configs: 2,
        minimum: 1,
        fresh: true,
        inherit: false,
        zombies: true,
        overlap: false,
        returns_in_time: false,
        budgets: [0; BUDGETS],
    };

    /// All configurations, the cheap ones first.
    pub const ALL: &'static [Self] = &[
        Self {
            name: "takeover",
            description: "two engines, the older one keeps running, a broken connection, a flush",
            writes: 1,
            budgets: [0, 1, 0, 0, 0, 0, 0, 1],
            ..Self::BASE
        },
        Self {
            name: "power",
            description: "two engines, two writes, a power loss, a flush",
            zombies: false,
            budgets: [1, 0, 0, 0, 0, 0, 0, 1],
            ..Self::BASE
        },
        Self {
            name: "resync",
            description: "two rounds of removal and resync, two writes, two broken connections, two flushes",
            epochs: 1,
            configs: 4,
            budgets: [0, 2, 0, 0, 0, 0, 0, 2],
            ..Self::BASE
        },
        Self {
            name: "resync-power",
            description: "removal and resync, a power loss, a broken connection, a flush",
            epochs: 1,
            configs: 4,
            writes: 1,
            budgets: [1, 1, 0, 0, 0, 0, 0, 1],
            ..Self::BASE
        },
        Self {
            name: "resync-written",
            description: "removal and resync, two writes, a power loss, a broken connection",
            epochs: 1,
            configs: 3,
            budgets: [1, 1, 0, 0, 0, 0, 0, 0],
            ..Self::BASE
        },
        Self {
            name: "resync-takeover",
            description: "removal and resync, two engines, the older one keeps running, a broken connection, a flush",
            configs: 4,
            writes: 1,
            budgets: [0, 1, 0, 0, 0, 0, 0, 1],
            ..Self::BASE
        },
        Self {
            name: "inherit",
            description: "three engines with a new or inherited client, a power loss, a flush",
            epochs: 3,
            writes: 1,
            zombies: false,
            inherit: true,
            budgets: [1, 0, 0, 0, 0, 0, 0, 1],
            ..Self::BASE
        },
        Self {
            name: "last-intact",
            description: "two engines, a power loss, a broken connection; the intact replica returns within 30 s",
            zombies: false,
            writes: 1,
            returns_in_time: true,
            budgets: [1, 1, 0, 0, 0, 0, 0, 0],
            ..Self::BASE
        },
        Self {
            name: "minimum",
            description: "an in-sync set that may not shrink, two power losses, concurrent flushes and writes",
            epochs: 1,
            minimum: 2,
            overlap: true,
            budgets: [2, 0, 0, 0, 0, 0, 0, 2],
            ..Self::BASE
        },
        Self {
            name: "losses",
            description: "an in-sync set that may not shrink, two engines, two power losses",
            zombies: false,
            minimum: 2,
            writes: 2,
            budgets: [2, 0, 0, 0, 0, 0, 0, 0],
            ..Self::BASE
        },
        Self {
            name: "minimum-three",
            description: "three replicas, none of which may be removed, two engines, a power loss",
            replicas: 3,
            zombies: false,
            minimum: 3,
            writes: 1,
            budgets: [1, 0, 0, 0, 0, 0, 0, 1],
            ..Self::BASE
        },
        Self {
            name: "minimum-return",
            description: "three replicas, two of which must be in sync; one is offline, another is resynced, two \
                 broken connections",
            replicas: 3,
            epochs: 1,
            minimum: 2,
            configs: 4,
            writes: 1,
            budgets: [0, 2, 0, 0, 0, 0, 0, 1],
            ..Self::BASE
        },
        Self {
            name: "replace",
            description: "three replicas, one out of sync and two required; two engines, a broken connection",
            replicas: 3,
            starts_degraded: true,
            zombies: false,
            minimum: 2,
            configs: 4,
            writes: 1,
            budgets: [0, 1, 0, 0, 0, 0, 0, 0],
            ..Self::BASE
        },
        Self {
            name: "replace-power",
            description: "the same with a power loss instead; the intact replica returns within 30 s",
            replicas: 3,
            starts_degraded: true,
            zombies: false,
            minimum: 2,
            configs: 4,
            writes: 1,
            returns_in_time: true,
            budgets: [1, 0, 0, 0, 0, 0, 0, 0],
            ..Self::BASE
        },
        Self {
            name: "failure",
            description: "a failed flush, two writes",
            epochs: 1,
            budgets: [0, 0, 0, 1, 0, 0, 0, 2],
            ..Self::BASE
        },
        Self {
            name: "restart",
            description: "two engines, the older one keeps running, a replica's process restarts",
            writes: 1,
            budgets: [0, 0, 1, 0, 0, 0, 0, 0],
            ..Self::BASE
        },
        Self {
            name: "snapshot",
            description: "two snapshots, two engines",
            zombies: false,
            writes: 1,
            budgets: [0, 0, 0, 0, 2, 0, 0, 2],
            ..Self::BASE
        },
        Self {
            name: "switchover",
            description: "a switchover, a power loss, a flush",
            fresh: false,
            zombies: false,
            writes: 1,
            budgets: [1, 0, 0, 0, 0, 1, 0, 1],
            ..Self::BASE
        },
        Self {
            name: "restored",
            description: "the catalogue is restored to its initial state, a broken connection",
            writes: 1,
            budgets: [0, 1, 0, 0, 0, 0, 1, 1],
            ..Self::BASE
        },
        Self {
            name: "three",
            description: "three replicas, two removals, resyncs, two broken connections",
            replicas: 3,
            epochs: 1,
            configs: 4,
            writes: 1,
            budgets: [0, 2, 0, 0, 0, 0, 0, 0],
            ..Self::BASE
        },
    ];

    /// Looks up a configuration by name.
    pub fn named(name: &str) -> Option<&'static Self> {
        Self::ALL.iter().find(|scope| scope.name == name)
    }
}
