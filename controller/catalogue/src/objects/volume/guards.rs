//! What each state of a volume forbids.
//!
//! The guards apply where commands are applied, so they hold for every interface. No option overrides them, other
//! than by naming another [`Intent`].

use super::{Volume, VolumePhase};
use crate::context::{ApplyError, ApplyResult};
use crate::objects::attachment::Purpose;
use crate::outcome::Rejected;

/// Describes a volume that is kept only for its snapshots, in rejections and events.
pub(super) const DELETION_DEFERRED: &str =
    "is marked for deletion and will be deleted with its last snapshot";
/// The columns of [`Intent::checks`].
const STATES: [State; 10] = [
    State::MaybeStale,
    State::Creating,
    State::Deleting,
    State::DeletionDeferred,
    State::Protected,
    State::Exported,
    State::Standby,
    State::Restoring,
    State::PartlyRestored,
    State::Attached,
];

/// What a command is about to do with a volume.
#[derive(Clone, Copy)]
pub(crate) enum Intent {
    /// Decide anything by its row.
    Rely,
    /// Answer a repeated request to create it.
    CreateAgain,
    Attach,
    /// Attach it on the gateway of its own target.
    AttachGateway,
    /// Attach it for a resync, a scrub, a snapshot or a restore.
    Maintain,
    /// End a user's attachment, or withdraw that request.
    Detach,
    Export,
    /// Change its checksums, its class or its minimum of in-sync replicas.
    Configure,
    ChangeReplicas,
    Resize,
    Scrub,
    Protect,
    Snapshot,
    RollBack,
    /// Continue from an in-sync replica whose disk was rolled back.
    AcceptRollback,
    AcceptStaleReplica,
    RestoreInPlace,
    UpdateStandby,
    /// Upload the marker of its mirror's new role.
    AnnounceRole,
    /// Make it a standby, by a demotion or a rejoin.
    Demote,
    /// The same for content that may have been written without a promotion.
    RejoinAside,
    PromoteAside,
    ForcePromotion,
    Delete,
    /// Delete it although no node has its data.
    DeleteAbsent,
    ForceDelete,
    Undelete,
    Rename,
    Give,
}

impl Intent {
    /// For each state, 0 if it allows the intent, or else the position of its check. The audit log stores the first
    /// rejection, so the existing checks must keep their order.
    #[rustfmt::skip]
    #[expect(clippy::match_same_arms, reason = "each intent has its own row")]
    fn checks(self) -> [u8; STATES.len()] {
        match self {
            //                          unver. creat. delet. defer. prot. export standby restor. partly attached
            Self::Rely               => [1,    0,     0,     0,     0,    0,     0,      0,      0,     0],
            Self::CreateAgain        => [0,    0,     0,     1,     0,    0,     0,      0,      0,     0],
            Self::Attach             => [1,    4,     4,     3,     0,    2,     5,      6,      7,     0],
            Self::AttachGateway      => [1,    3,     3,     2,     0,    0,     4,      5,      6,     0],
            Self::Maintain           => [1,    2,     2,     0,     0,    0,     0,      0,      0,     0],
            Self::Detach             => [1,    0,     0,     0,     0,    2,     0,      0,      0,     0],
            Self::Export             => [1,    2,     2,     3,     0,    4,     5,      6,      7,     8],
            Self::Configure          => [1,    2,     2,     0,     0,    0,     0,      0,      0,     0],
            Self::ChangeReplicas     => [1,    2,     2,     0,     0,    0,     0,      0,      0,     0],
            Self::Resize             => [1,    2,     2,     0,     0,    0,     0,      0,      0,     0],
            Self::Scrub              => [1,    2,     2,     0,     0,    0,     0,      0,      0,     0],
            // A deletion or rollback that has started cannot be stopped, and a failed import must be removable.
            Self::Protect            => [0,    1,     1,     2,     0,    0,     0,      0,      0,     0],
            Self::Snapshot           => [1,    3,     3,     2,     0,    0,     4,      5,      6,     0],
            // A rollback in progress can be restarted with another snapshot, or without an unreadable replica of it.
            Self::RollBack           => [1,    0,     8,     7,     2,    3,     4,      5,      0,     6],
            Self::AcceptRollback     => [1,    0,     0,     0,     2,    3,     0,      0,      0,     0],
            Self::AcceptStaleReplica => [1,    5,     5,     0,     2,    3,     0,      0,      0,     4],
            Self::RestoreInPlace     => [1,    5,     5,     6,     4,    7,     2,      3,      0,     8],
            Self::UpdateStandby      => [1,    2,     2,     3,     0,    4,     0,      0,      0,     5],
            Self::AnnounceRole       => [1,    2,     2,     0,     0,    0,     0,      0,      0,     0],
            Self::Demote             => [1,    2,     2,     3,     0,    4,     6,      7,      8,     5],
            Self::RejoinAside        => [1,    2,     2,     3,     0,    4,     6,      7,      0,     5],
            Self::PromoteAside       => [1,    0,     0,     0,     0,    0,     2,      3,      4,     0],
            Self::ForcePromotion     => [1,    2,     2,     0,     0,    0,     0,      0,      0,     0],
            Self::Delete             => [5,    0,     0,     0,     1,    2,     3,      4,      0,     6],
            Self::DeleteAbsent       => [0,    0,     0,     0,     1,    2,     3,      4,      0,     0],
            Self::ForceDelete        => [5,    0,     0,     0,     1,    2,     3,      4,      0,     0],
            Self::Undelete           => [0,    0,     1,     0,     0,    0,     0,      0,      0,     0],
            Self::Rename             => [1,    2,     2,     3,     0,    4,     0,      5,      0,     6],
            Self::Give               => [1,    2,     2,     3,     0,    4,     5,      6,      7,     8],
        }
    }
}

/// A state that forbids something. A volume can be in several.
#[derive(Clone, Copy)]
enum State {
    MaybeStale,
    Creating,
    Deleting,
    DeletionDeferred,
    Protected,
    Exported,
    Standby,
    Restoring,
    PartlyRestored,
    /// A maintenance attachment does not count, because it is preempted.
    Attached,
}

impl Volume {
    /// Whether its replicas exist and its row is current, so that the leader may act on them.
    pub fn is_steady(&self) -> bool {
        self.phase == VolumePhase::Available && !self.maybe_stale
    }

    /// Whether a user has deleted it. It may still be in the trash, or be kept for its snapshots.
    pub fn is_deleted(&self) -> bool {
        self.phase == VolumePhase::Deleting || self.deletion_deferred
    }

    /// Rejects the command if a state of the volume forbids it.
    pub(crate) fn ensure_may(&self, intent: Intent) -> ApplyResult<()> {
        let checks = intent.checks().into_iter().zip(STATES);
        let rejections = checks
            .filter(|(position, _)| *position > 0)
            .filter_map(|(position, state)| Some((position, self.rejection(state)?)));
        let first = rejections.min_by_key(|(position, _)| *position);
        let first = first.map(|(_, rejection)| rejection);
        first
            .or_else(|| self.rejection_for_source(intent))
            .map_or(Ok(()), Err)
    }

    /// The rejection for a volume that fills, or is a view.
    fn rejection_for_source(&self, intent: Intent) -> Option<ApplyError> {
        let needs_all_data = matches!(
            intent,
            Intent::Snapshot
                | Intent::RollBack
                | Intent::RestoreInPlace
                | Intent::Demote
                | Intent::RejoinAside
                | Intent::Give
        );
        let outlasts_view = matches!(
            intent,
            Intent::Export | Intent::Protect | Intent::Resize | Intent::Scrub
        );
        if self.view_ends.is_some() && (needs_all_data || outlasts_view) {
            return Some(
                self.object()
                    .wrong_state("is only a view of a backup; for a volume, run `storctl backup restore`"),
            );
        }
        let is_incomplete = needs_all_data && self.row.in_sync().any(|replica| self.is_filling(replica));
        let fill = self.fill.as_ref().filter(|_| is_incomplete)?;
        let state = format!(
            "still fills from {}; wait for that: storctl backup jobs {} --watch",
            fill.source, fill.job
        );
        Some(self.object().wrong_state(state))
    }

    /// The rejection for a state, if the volume is in it.
    fn rejection(&self, state: State) -> Option<ApplyError> {
        let (name, object) = (&self.name, self.object());
        Some(match state {
            State::MaybeStale => self.maybe_stale.then_some(Rejected::StaleCatalogue { object })?.into(),
            State::Protected => self.protected.then_some(Rejected::Protected { object })?.into(),
            State::Creating if self.phase == VolumePhase::Creating => object.wrong_state("is still being created"),
            State::Deleting if self.phase == VolumePhase::Deleting => object.wrong_state("is being deleted"),
            State::DeletionDeferred if self.is_hidden() => {
                object.wrong_state(format!("is in the trash; to use it: storctl volume undelete {name}"))
            }
            State::DeletionDeferred if self.deletion_deferred => object.wrong_state(DELETION_DEFERRED),
            State::Standby if self.standby => object.wrong_state(format!(
                "is a standby; clone it, or run `storctl mirror promote {name}` or `storctl mirror delete {name}` first"
            )),
            State::Creating | State::Deleting | State::DeletionDeferred | State::Standby => return None,
            State::Exported => {
                let target = self.target.as_ref()?;
                object.wrong_state(format!(
                    "is exported by target {target}; to release it: storctl target delete {target}"
                ))
            }
            State::Restoring => {
                let job = self.restore_job()?;
                object.wrong_state(format!("is being restored; wait, or run `storctl backup cancel {job}`"))
            }
            State::PartlyRestored => {
                let remedy = self.restore.as_ref()?.remedy(name);
                object.wrong_state(format!("is partly restored; {remedy}"))
            }
            State::Attached => {
                let purpose = self.attachment.as_ref().map(|attachment| attachment.purpose);
                let user = self.row.owner.as_ref().filter(|_| purpose != Some(Purpose::Maintenance));
                let node = user.or(self.secondaries.keys().next())?;
                object.in_use(format!("it is attached on node {node}"))
            }
        })
    }
}
