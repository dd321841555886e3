//! The audit log: who changed what, and the outcome.

use sqlx::SqliteConnection;
use stor_input::text::printable;
use stor_replication::ids::{SnapshotId, VolumeId};

use crate::command::{
    AcceptRollback, Action, ChangePool, ChangeRemote, ChangeSecondary, CloneVolume, CordonNode,
    CreateSnapshots, DeleteAnnotation, DeletePool, DeleteSnapshot, Detach, EndScrub, Note, PlaceReplica,
    ProtectVolume, RemoveReplica, ReplacePool, SetReplicaCount, StartExport, StartImport, StartScrub,
    UndoRollBack,
};
use crate::db::{Loading, from_columns, query};
use crate::log_filter::LogFilter;
use crate::outcome::{Outcome, Reply};
use crate::sql;

/// Number of changes that the audit log keeps at least. The controllers' own logs contain all of them.
pub(super) const MAX_AUDIT_ENTRIES: u64 = 20_000;

/// Maximum number of denied requests that are kept in addition, so that they cannot displace changes.
pub(super) const MAX_DENIAL_ENTRIES: u64 = 1_000;

/// The name of the [`Action::Note`] that records a denied request. It is stored and must not change.
pub const DENIED_REQUEST: &str = "denied-request";

/// Maximum stored length of each text of an entry, in characters.
const MAX_TEXT_CHARS: usize = 300;

/// Returns a text as it is stored: safe to print on a terminal, and limited in length.
pub(super) fn stored_text(text: &str) -> String {
    printable(text).chars().take(MAX_TEXT_CHARS).collect()
}

/// An entry of the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuditEntry {
    /// Sequence number, which increases by one with each entry. Expired denials leave gaps.
    pub seq: u64,
    /// Time of the change.
    pub time: String,
    /// The principal that requested the change.
    pub who: String,
    /// The origin of the request.
    pub origin: String,
    /// See [`crate::command::By::request`].
    pub request: String,
    /// The action and the name of its object.
    pub change: String,
    /// `done`, or the reason for the rejection. An operation outside the catalogue is recorded as `begun`,
    /// and gets a second entry if it fails.
    pub outcome: String,
}

from_columns! { AuditEntry: seq, time, who, origin, request, change, outcome }

/// A human-readable summary of an action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summary {
    operation: String,
    subject: Subject,
    /// The outcome given in an [`Action::Note`], for operations outside the catalogue.
    note_outcome: Option<String>,
}

/// The object that an action applies to.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Subject {
    /// The name contained in the action, or an empty string.
    Name(String),
    /// A volume, and the text to append to its name.
    Volume(VolumeId, String),
    /// A snapshot, and the text to append to its name.
    Snapshot(SnapshotId, String),
}

impl Subject {
    fn of(action: &Action) -> Option<Self> {
        let named = |name: &str, suffix: String| Some(Self::Name(format!("{name}{suffix}")));
        let volume = |id: &VolumeId, suffix: String| Some(Self::Volume(*id, suffix));
        let snapshot = |id: &SnapshotId, suffix: String| Some(Self::Snapshot(*id, suffix));
        let on = |node: &str| format!(" on {node}");
        match action {
            Action::CreatePool(spec) | Action::ReplacePool(ReplacePool { spec, .. }) => {
                named(&spec.name, on(&spec.node))
            }
            Action::ChangePool(ChangePool { name, node, .. })
            | Action::DeletePool(DeletePool { name, node, .. }) => named(name, on(node)),
            Action::CreateSnapshots(CreateSnapshots { snapshots, .. }) => {
                let labels: Vec<_> = snapshots
                    .iter()
                    .map(|new| format!("{}@{}", new.volume, new.name))
                    .collect();
                Some(Self::Name(labels.join(" ")))
            }
            Action::DeleteSnapshot(DeleteSnapshot { snapshot: id, .. }) => snapshot(id, String::new()),
            Action::CloneVolume(CloneVolume { snapshot, into, .. }) => {
                named(&snapshot.volume, format!(" as {}", into.name))
            }
            Action::RestoreSnapshot(restore) => {
                snapshot(&restore.snapshot, format!(" as {}", restore.new.name))
            }
            Action::RollBack(rollback) => snapshot(&rollback.snapshot, String::new()),
            Action::UndoRollBack(UndoRollBack { volume: id, .. })
            | Action::Detach(Detach { volume: id, .. }) => volume(id, String::new()),
            Action::Attach(attach) | Action::WithdrawDetach(attach) => {
                volume(&attach.volume, on(&attach.node))
            }
            Action::ChangeSecondary(ChangeSecondary { volume: id, node, .. }) => volume(id, on(node)),
            Action::PlaceReplica(PlaceReplica {
                volume: id,
                placement,
                ..
            }) => volume(id, on(&placement.node)),
            Action::RemoveReplica(RemoveReplica { volume: id, replica })
            | Action::AcceptRollback(AcceptRollback {
                volume: id, replica, ..
            }) => volume(id, format!(" replica {replica}")),
            Action::CordonNode(CordonNode { name, cordoned, .. }) => {
                named(name, format!(" cordoned={cordoned}"))
            }
            Action::ProtectVolume(ProtectVolume { name, protected, .. }) => {
                named(name, format!(" protected={protected}"))
            }
            Action::SetReplicaCount(SetReplicaCount { name, count, .. }) => {
                named(name, format!(" to {}", count.replicas))
            }
            Action::SetChecksums(args) => named(&args.name, format!(" enabled={}", args.enabled)),
            Action::ClearPoolErrors(args) => named(&args.name, on(&args.node)),
            Action::StartScrub(StartScrub { volume, .. })
            | Action::AcceptLostSectors(StartScrub { volume, .. })
            | Action::EndScrub(EndScrub { volume, .. })
            | Action::AcknowledgeScrub { volume } => named(volume, String::new()),
            Action::ChangeRemote(ChangeRemote { spec, .. }) => named(&spec.name, String::new()),
            Action::CreateBackup(job) | Action::CreateFullBackup(job) => named(
                &job.subject.volume,
                format!("@{} to {}", job.subject.name, job.remote),
            ),
            Action::RestoreBackup(job) => named(
                &job.subject.record.description.backup.to_string(),
                format!(" from {} as {}", job.remote, job.subject.new.name),
            ),
            Action::VerifyBackup(job) => named(
                &job.subject.description.backup.to_string(),
                format!(" in {}", job.remote),
            ),
            Action::DeleteBackup(job) => {
                let names: Vec<_> = job
                    .subject
                    .backups
                    .iter()
                    .map(|(name, _)| name.to_string())
                    .collect();
                named(&names.join(" "), format!(" in {}", job.remote))
            }
            Action::UpgradeEngines(new) | Action::RollBackEngines(new) => {
                named(&new.settings.scope, String::new())
            }
            Action::StartImport(StartImport { new, .. }) => named(&new.name, String::new()),
            Action::StartExport(StartExport { snapshot, .. }) => {
                named(&snapshot.volume, format!("@{}", snapshot.name))
            }
            Action::SetAnnotation(write) => Some(Self::Name(write.kind.object(&write.name).name)),
            Action::DeleteAnnotation(DeleteAnnotation { kind, name, .. }) => {
                Some(Self::Name(kind.object(name).name))
            }
            Action::ChangeSchedule(args) => named(&args.name, format!(" paused={}", args.spec.paused)),
            Action::RequestScheduleRun(args) => named(&args.run.snapshot_name, String::new()),
            Action::RestoreInPlace(args) => volume(
                &args.volume,
                format!(" from {} in {}", args.record.description.backup, args.remote),
            ),
            Action::CreateMirror(args) => {
                named(&args.new.name, format!(" of {} in {}", args.source, args.remote))
            }
            Action::SwitchMirrors(args) => {
                let names: Vec<_> = args.volumes.iter().map(|one| &*one.name).collect();
                named(args.switch.word(), format!(" {}", names.join(" ")))
            }
            Action::LogIn(new) => named(&new.id, format!(" as {}", new.role.word())),
            Action::SetOidc { settings } => {
                named(settings.as_ref().map_or("none", |new| &new.issuer), String::new())
            }
            Action::ChangeTarget(args) => named(&args.spec.name, String::new()),
            Action::MoveTarget(args) => named(&args.name, format!(" to {}", args.to)),
            Action::CancelBackupJob { id } => named(&id.to_string(), String::new()),
            _ => None,
        }
    }
}

impl Summary {
    /// Summarises an action.
    pub fn of(action: &Action) -> Self {
        if let Action::Note(Note { name, outcome }) = action {
            return Self {
                operation: name.clone(),
                subject: Subject::Name(String::new()),
                note_outcome: outcome.clone(),
            };
        }
        let value = serde_json::to_value(action).unwrap_or_default();
        let text = |path: &str| value.pointer(path).and_then(serde_json::Value::as_str);
        let names = ["/name", "/wish/name", "/tenant"];
        let name = || names.into_iter().filter_map(text).find(|name| !name.is_empty());
        Self {
            operation: text("/action").unwrap_or("unknown").to_owned(),
            subject: Subject::of(action)
                .unwrap_or_else(|| Subject::Name(name().unwrap_or_default().to_owned())),
            note_outcome: None,
        }
    }

    /// The name of the action, followed by the name of its object. A volume or snapshot that does not exist
    /// is identified by its ID.
    pub fn change<'a>(&'a self, conn: &'a mut SqliteConnection) -> Loading<'a, String> {
        Box::pin(async move {
            let (statement, id, suffix) = match &self.subject {
                Subject::Name(name) => return Ok(self.with(name)),
                Subject::Volume(id, suffix) => (sql::VOLUME_NAME, id.to_string(), suffix),
                Subject::Snapshot(id, suffix) => (sql::SNAPSHOT_LABEL, id.to_string(), suffix),
            };
            let name: Option<String> = query(statement, &id).optional_value(conn).await?;
            Ok(self.with(&format!("{}{suffix}", name.unwrap_or(id))))
        })
    }

    fn with(&self, subject: &str) -> String {
        let text = format!("{} {subject}", self.operation);
        stored_text(text.trim_end_matches(' '))
    }

    /// The outcome of the action, as stored in the audit log.
    pub fn outcome(&self, reply: &Reply) -> String {
        let text = match reply {
            Ok(Outcome::Unchanged) => "unchanged".to_owned(),
            Ok(_) => self.note_outcome.clone().unwrap_or_else(|| "done".to_owned()),
            Err(rejected) => format!("refused: {rejected}"),
        };
        stored_text(&text)
    }
}

/// Loads the entries that match `filter`. The list continues after the sequence number `after`, or starts from its
/// first entry if that is 0.
pub fn audit<'a>(
    conn: &'a mut SqliteConnection,
    filter: LogFilter<'a>,
    newest_first: bool,
    after: u64,
    limit: u64,
) -> Loading<'a, Vec<AuditEntry>> {
    let statement = if newest_first {
        sql::AUDIT_BEFORE
    } else {
        sql::AUDIT_AFTER
    };
    let bound = if newest_first && after == 0 {
        u64::MAX
    } else {
        after
    };
    query(statement, (bound, limit, filter.text, filter.since, filter.until)).all(conn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_keeps_its_begun_or_failed_outcome() {
        let summarize = |action: &str| {
            let action = serde_json::from_str(action).unwrap();
            let summary = Summary::of(&action);
            (summary.with(""), summary.outcome(&Ok(Outcome::Changed)))
        };
        let change = "make controller c2 the leader".to_owned();
        for (outcome, expected) in [
            // Older logs have no outcome field.
            ("", "done"),
            (r#", "outcome": "begun""#, "begun"),
            (r#", "outcome": "failed: it is offline""#, "failed: it is offline"),
        ] {
            let action = format!(r#"{{"action": "note", "name": "{change}"{outcome}}}"#);
            assert_eq!(summarize(&action), (change.clone(), expected.to_owned()));
        }
    }
}
