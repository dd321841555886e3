//! Tests that run placement and the desired state against a real catalogue.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]

mod backups;
mod checksums;
mod class_change;
mod desired_deltas;
mod drbd_devices;
#[path = "../../../catalogue/src/tests/dump.rs"]
mod dump;
mod engine_rollout;
#[path = "../../../catalogue/src/tests/fixture.rs"]
mod fixture;
mod replica_count;
mod rollback;
mod schedules;
mod volume_index;

use std::collections::BTreeMap;

use stor_catalogue::attachment::{Attach, Purpose};
use stor_catalogue::backup::{AssignBackupJob, BackupRestore, InPlace, JobEnd, JobResult, NewJob};
use stor_catalogue::checksums::SetChecksums;
use stor_catalogue::class::{ClassTimeouts, StoredClassSpec};
use stor_catalogue::command::{Action, Command};
use stor_catalogue::engine_rollout::{
    AbortEngineUpgrade, AdvanceEngineRollout, NewRollout, RolloutSettings, RolloutStep,
};
use stor_catalogue::mirror::{CreateMirror, Switch, SwitchMirrors, SwitchedVolume};
use stor_catalogue::node::{NodeReported, ReportedNodeInfo};
use stor_catalogue::pool::ClearPoolErrors;
use stor_catalogue::recovery::NewTimeline;
use stor_catalogue::remote::{DeleteRemote, StoredRemoteSpec};
use stor_catalogue::schedule::{
    ChangeSchedule, CreateSchedule, Retention, RunBatch, StartScheduleRun, StoredScheduleSpec, Target,
};
use stor_catalogue::snapshot::{
    DeleteSnapshot, FailSnapshots, NewSnapshot, RollBack, SnapshotChecked, UndoRollBack,
};
use stor_catalogue::volume::{
    ChangeVolumeClass, DeleteVolume, ForcedDelete, NewVolume, Placement, SetVolumeProperties, VolumePhase,
};
use stor_catalogue::{Outcome, Rejected};
use stor_replication::ids::{Epoch, Milestone, ReplicaId};
use stor_replication::volume_row::{Change, EjectReason};

use fixture::*;
