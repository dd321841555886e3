//! Table-driven tests of the next step for each combination of observed and desired state.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

mod driver;
mod fuse;
mod secondary;
mod serve;
mod stop;

use std::collections::BTreeMap;

use stor_replication::ids::{ConfigSeq, Lineage, View, VolumeId};

use super::*;

const SOCKET: Access = Access {
    transport: TransportKind::Socket,
    read_only: false,
    secondary: false,
};
const FUSE: Access = Access {
    transport: TransportKind::Fuse,
    read_only: false,
    secondary: false,
};
const FUSE_READ_ONLY: Access = Access {
    transport: TransportKind::Fuse,
    read_only: true,
    secondary: false,
};
const SERVE: Goal = Goal::Serve(SOCKET);
const SERVE_FUSE: Goal = Goal::Serve(FUSE);

fn facts(goal: Goal, epoch: u64, used: u64, now: Instant) -> Facts {
    let row = VolumeRow {
        volume: VolumeId::default(),
        size: 4096,
        revision: epoch,
        view: View {
            epoch: Epoch(epoch),
            config: ConfigSeq(0),
        },
        owner: Some("k1".to_owned()),
        clean: false,
        clean_before: false,
        lineage: Lineage::default(),
        min_in_sync: 1,
        replicas: BTreeMap::new(),
    };
    Facts {
        node: "k1".to_owned(),
        goal,
        row: Some(row),
        used: Epoch(used),
        engine: Engine::Absent { not_before: now },
        hello_deadline: None,
        can_hand_over: false,
        device: DeviceFacts {
            state: Device::None,
            connection: false,
            queueing_driver: None,
            ublk_prepared: false,
            fenced: false,
            connection_epoch: None,
            attachment: None,
            read_only: None,
            needs_resize: false,
            not_before: now,
            busy: false,
            flush: FlushState::NotFlushed,
        },
        ready: false,
        locked: false,
        attachment: 0,
        request_pending: false,
        request_not_before: now,
        clean: None,
        released: None,
    }
}

fn running(epoch: u64, stopping: Option<Instant>) -> Engine {
    Engine::Running {
        epoch: Epoch(epoch),
        serving: true,
        stopping,
        ended: false,
        forwards: None,
    }
}

/// A test case: its label, a change to the base state, and the expected step.
type Case = (&'static str, fn(&mut Facts, Instant), Step);

fn assert_steps(facts: &Facts, now: Instant, cases: &[Case]) {
    for (label, change, expected) in cases {
        let mut facts = facts.clone();
        change(&mut facts, now);
        assert_eq!(next(&facts, now), *expected, "{label}: {facts:#?}");
    }
}
