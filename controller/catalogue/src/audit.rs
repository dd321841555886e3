//! The audit log: who changed what, and the outcome.

use sqlx::SqliteConnection;
use stor_replication::ids::{SnapshotId, VolumeId};

use crate::Time;
use crate::command::{Action, By, Note};
use crate::context::Apply;
use crate::db::{Loading, from_columns, query, statements, stored_text};
use crate::log_filter::LogFilter;
use crate::objects::annotation::DeleteAnnotation;
use crate::objects::attachment::{ChangeSecondary, Detach};
use crate::objects::backup::TrashBackup;
use crate::objects::node::CordonNode;
use crate::objects::pool::{ChangePool, DeletePool, ReplacePool};
use crate::objects::remote::ChangeRemote;
use crate::objects::replica::{AcceptRollback, PlaceReplica, RemoveReplica};
use crate::objects::scrub::{EndScrub, StartScrub};
use crate::objects::snapshot::{CloneVolume, CreateSnapshots, DeleteSnapshot, UndoRollBack};
use crate::objects::transfer::{StartExport, StartImport};
use crate::objects::volume::{ProtectVolume, SetReplicaCount};
use crate::outcome::{Outcome, Reply};

/// Number of changes that the audit log keeps at least. The controllers' own logs contain all of them.
pub(crate) const MAX_AUDIT_ENTRIES: u64 = 20_000;
/// Maximum number of denied requests that are kept in addition, so that they cannot displace changes.
pub(crate) const MAX_DENIAL_ENTRIES: u64 = 1_000;
/// The name of the [`crate::Action::Note`] that records a denied request. It is stored and must not change.
pub const DENIED_REQUEST: &str = "denied-request";
/// Maximum number of logins and logouts in the log. A viewer could otherwise displace all changes.
const MAX_LOGIN_ENTRIES: u32 = 2000;

statements! {
    pub(crate) ADD_AUDIT = "INSERT INTO audit (seq, time, who, origin, request, change, outcome) \
        SELECT MAX(COALESCE(MAX(seq), 0) + 1, COALESCE((SELECT first_number FROM cluster), 0)), ?, ?, ?, ?, ?, ? FROM audit";
    TRIM_AUDIT_TO_COUNT = "DELETE FROM audit WHERE seq IN (SELECT seq FROM audit ORDER BY seq \
        LIMIT MAX(0, COALESCE((SELECT count FROM totals WHERE kind = 'audit'), 0) - ?))";
    TRIM_AUDIT_OF_CHANGE = "DELETE FROM audit WHERE seq IN (SELECT seq FROM audit WHERE change = ? \
        ORDER BY seq DESC LIMIT -1 OFFSET ?)";
    AUDIT_AFTER = "SELECT seq, time, who, origin, request, change, outcome FROM audit WHERE seq > ?1 \
        AND instr(lower(printf('%s %s %s %s %s', who, origin, request, change, outcome)), lower(?3)) \
        AND time >= ?4 AND (?5 = '' OR time <= ?5) ORDER BY seq LIMIT ?2";
    AUDIT_BEFORE = "SELECT seq, time, who, origin, request, change, outcome FROM audit WHERE seq < ?1 \
        AND instr(lower(printf('%s %s %s %s %s', who, origin, request, change, outcome)), lower(?3)) \
        AND time >= ?4 AND (?5 = '' OR time <= ?5) ORDER BY seq DESC LIMIT ?2";
    VOLUME_NAME = "SELECT name FROM volumes WHERE id = ?";
    SNAPSHOT_LABEL = "SELECT volume_name || '@' || name FROM snapshots WHERE id = ?";
    /// Keeps the newest `?` logins and logouts in the audit log.
    TRIM_AUDITED_LOGINS = "DELETE FROM audit WHERE seq IN (SELECT seq FROM audit \
        WHERE change LIKE 'log-in %' OR change LIKE 'end-session %' AND request LIKE '%/own-session%' \
        ORDER BY seq DESC LIMIT -1 OFFSET ?)";
}

/// An entry of the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuditEntry {
    /// Sequence number, which increases by one with each entry. Expired denials leave gaps.
    pub seq: u64,
    /// Time of the change.
    pub time: Time,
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
    /// The outcome given in an [`crate::Action::Note`], for operations outside the catalogue.
    note_outcome: Option<String>,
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
                Subject::Volume(id, suffix) => (VOLUME_NAME, id.to_string(), suffix),
                Subject::Snapshot(id, suffix) => (SNAPSHOT_LABEL, id.to_string(), suffix),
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
            Action::ChangeSnapshotGrants(args) => {
                let signed = args
                    .grant
                    .iter()
                    .map(|name| [" +", name])
                    .chain(args.revoke.iter().map(|name| [" -", name]));
                snapshot(&args.snapshot, signed.flatten().collect())
            }
            Action::GiveVolume(args) => named(
                &args.name.from,
                format!(" to {} as {}", args.tenant, args.name.to),
            ),
            Action::CloneVolume(CloneVolume { snapshot, into, .. }) => {
                named(&snapshot.volume, format!(" as {}", into.name))
            }
            Action::RestoreSnapshot(restore) => {
                snapshot(&restore.snapshot, format!(" as {}", restore.new.name))
            }
            Action::Reinstate(args) => volume(&args.item.volume, String::new()),
            Action::UndeleteBackup(args) => named(
                &args.description.backup.to_string(),
                format!(" in {}", args.remote),
            ),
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
            Action::RenameVolume(args) | Action::UndeleteVolume(args) => {
                named(&args.from, format!(" as {}", args.to))
            }
            Action::SetChecksums(args) => named(&args.name, format!(" enabled={}", args.enabled)),
            Action::ExtendPool(args) => named(&args.name, on(&args.node)),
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
            Action::ImportExport(job) => named(&job.subject.new.name, format!(" from {}", job.subject.url)),
            Action::VerifyBackup(job) => named(
                &job.subject.description.backup.to_string(),
                format!(" in {}", job.remote),
            ),
            Action::DeleteBackup(job) | Action::TrashBackup(TrashBackup { job, .. }) => {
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
            Action::SetMirrorGroup(group) => named(&group.membership.name, format!(" in {}", group.remote)),
            Action::LogIn(new) => named(&new.id, format!(" as {}", new.role.word())),
            Action::SetOidc { settings, .. } => {
                named(settings.as_ref().map_or("none", |new| &new.issuer), String::new())
            }
            Action::ChangeTarget(args) => named(&args.spec.name, String::new()),
            Action::MoveTarget(args) => named(&args.name, format!(" to {}", args.to)),
            Action::CancelBackupJob { id } => named(&id.to_string(), String::new()),
            _ => None,
        }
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
    let statement = if newest_first { AUDIT_BEFORE } else { AUDIT_AFTER };
    let bound = if newest_first && after == 0 {
        u64::MAX
    } else {
        after
    };
    query(statement, (bound, limit, filter.text, filter.since, filter.until)).all(conn)
}

impl Apply<'_> {
    /// Records a requested change and its outcome. Commands that changed nothing and rejected commands of
    /// tenants are not recorded, because a client that repeats them could push all other entries out of the
    /// log.
    pub(crate) async fn audit(
        &mut self,
        principal: &By,
        action: &Action,
        reply: &Reply,
    ) -> Result<(), sqlx::Error> {
        let tenant_rejected = reply.is_err() && principal.tenant.is_some();
        if tenant_rejected || matches!(reply, Ok(Outcome::Unchanged)) {
            return Ok(());
        }
        let summary = Summary::of(action);
        let change = summary.change(self.conn).await?;
        let values = (
            self.at,
            stored_text(&principal.actor),
            stored_text(&principal.origin),
            stored_text(&principal.request),
            change,
            summary.outcome(reply),
        );
        query(ADD_AUDIT, values).execute(self.conn).await?;
        self.trim_audit(action).await
    }

    /// Removes the oldest entries. Denied requests and logins have their own limits.
    async fn trim_audit(&mut self, action: &Action) -> Result<(), sqlx::Error> {
        if matches!(action, Action::Note(Note { name, .. }) if name == DENIED_REQUEST) {
            query(TRIM_AUDIT_OF_CHANGE, (DENIED_REQUEST, MAX_DENIAL_ENTRIES))
                .execute(self.conn)
                .await?;
        }
        if matches!(action, Action::LogIn(_) | Action::EndSession { .. }) {
            query(TRIM_AUDITED_LOGINS, MAX_LOGIN_ENTRIES)
                .execute(self.conn)
                .await?;
        }
        query(TRIM_AUDIT_TO_COUNT, MAX_AUDIT_ENTRIES + MAX_DENIAL_ENTRIES)
            .execute(self.conn)
            .await?;
        Ok(())
    }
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
