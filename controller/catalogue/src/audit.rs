//! The audit log: who changed what, and the outcome.

use sqlx::SqliteConnection;
use stor_replication::ids::{SnapshotId, VolumeId};

use crate::command::Action;
use crate::outcome::{Outcome, Reply};
use crate::query::{Loading, from_columns, integer};
use crate::sql;

/// Entries of the audit log that are kept; the controllers' own logs have all of them.
pub(super) const AUDIT_KEPT: u64 = 20_000;

/// Longest text that is kept of a change, and of what became of it, characters.
const TEXT: usize = 300;

/// A line of the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Audited {
    /// Rises by one.
    pub seq: u64,
    /// When.
    pub time: String,
    /// Who.
    pub who: String,
    /// From where.
    pub origin: String,
    /// See [`crate::command::By::request`].
    pub request: String,
    /// Action, and the name of its object.
    pub change: String,
    /// `done`, or why it was refused. What is no change of the catalogue is `begun`; if it fails, another line says so.
    pub outcome: String,
}

from_columns!(Audited {
    seq,
    time,
    who,
    origin,
    request,
    change,
    outcome
});

/// An action, for people.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summary {
    word: String,
    about: About,
    /// Of what is no change of the catalogue.
    noted: Option<String>,
}

/// What an action is about.
#[derive(Clone, PartialEq, Eq, Debug)]
enum About {
    /// The name it has itself, or none.
    Name(String),
    /// A volume, and what follows its name.
    Volume(VolumeId, String),
    /// A snapshot, and what follows its name.
    Snapshot(SnapshotId, String),
}

impl About {
    fn of(action: &Action) -> Option<Self> {
        let named = |name: &str, rest: String| Some(Self::Name(format!("{name}{rest}")));
        let volume = |id: &VolumeId, rest: String| Some(Self::Volume(*id, rest));
        let snapshot = |id: &SnapshotId, rest: String| Some(Self::Snapshot(*id, rest));
        let on = |node: &str| format!(" on {node}");
        match action {
            Action::CreatePool(wish) | Action::ReplacePool { wish, .. } => named(&wish.name, on(&wish.node)),
            Action::ChangePool { name, node, .. } | Action::DeletePool { name, node, .. } => {
                named(name, on(node))
            }
            Action::CreateSnapshots { snapshots, .. } => {
                let labels: Vec<_> = snapshots
                    .iter()
                    .map(|one| format!("{}@{}", one.volume, one.name))
                    .collect();
                Some(Self::Name(labels.join(" ")))
            }
            Action::DeleteSnapshot { snapshot: id, .. } => snapshot(id, String::new()),
            Action::CloneVolume { snapshot, into, .. } => {
                named(&snapshot.volume, format!(" as {}", into.name))
            }
            Action::RestoreSnapshot(restore) => {
                snapshot(&restore.snapshot, format!(" as {}", restore.new.name))
            }
            Action::RollBack(back) => snapshot(&back.snapshot, String::new()),
            Action::UndoRollBack { volume: id, .. } | Action::Detach { volume: id, .. } => {
                volume(id, String::new())
            }
            Action::Attach(attach) => volume(&attach.volume, on(&attach.node)),
            Action::ChangeGuest { volume: id, node, .. } => volume(id, on(node)),
            Action::PlaceReplica {
                volume: id,
                placement,
                ..
            } => volume(id, on(&placement.node)),
            Action::LeaveReplica { volume: id, replica }
            | Action::AcceptRollback {
                volume: id, replica, ..
            } => volume(id, format!(" replica {replica}")),
            Action::StartScrub { volume, .. }
            | Action::EndScrub { volume, .. }
            | Action::AcknowledgeScrub { volume } => named(volume, String::new()),
            _ => None,
        }
    }
}

impl Summary {
    /// Summarises an action.
    pub fn of(action: &Action) -> Self {
        if let Action::Note { name, outcome } = action {
            return Self {
                word: name.clone(),
                about: About::Name(String::new()),
                noted: outcome.clone(),
            };
        }
        let value = serde_json::to_value(action).unwrap_or_default();
        let text = |path: &str| value.pointer(path).and_then(serde_json::Value::as_str);
        let names = ["/name", "/wish/name", "/tenant"];
        let name = || names.into_iter().filter_map(text).find(|name| !name.is_empty());
        Self {
            word: text("/action").unwrap_or("unknown").to_owned(),
            about: About::of(action).unwrap_or_else(|| About::Name(name().unwrap_or_default().to_owned())),
            noted: None,
        }
    }

    /// Its word, and what it is about, by name. A volume or snapshot that is not there has none but its id.
    pub fn change<'a>(&'a self, conn: &'a mut SqliteConnection) -> Loading<'a, String> {
        Box::pin(async move {
            let (query, id, rest) = match &self.about {
                About::Name(name) => return Ok(self.with(name)),
                About::Volume(id, rest) => (sql::VOLUME_NAME, id.to_string(), rest),
                About::Snapshot(id, rest) => (sql::SNAPSHOT_LABEL, id.to_string(), rest),
            };
            let name: Option<String> = sqlx::query_scalar(query).bind(&id).fetch_optional(conn).await?;
            Ok(self.with(&format!("{}{rest}", name.unwrap_or(id))))
        })
    }

    fn with(&self, about: &str) -> String {
        let text = format!("{} {about}", self.word);
        text.trim_end().chars().take(TEXT).collect()
    }

    /// What became of it.
    pub fn outcome(&self, reply: &Reply) -> String {
        let text = match reply {
            Ok(Outcome::Unchanged) => "unchanged".to_owned(),
            Ok(_) => self.noted.clone().unwrap_or_else(|| "done".to_owned()),
            Err(refused) => format!("refused: {refused}"),
        };
        text.chars().take(TEXT).collect()
    }
}

/// Changes after `after`, oldest first.
pub fn audit(conn: &mut SqliteConnection, after: u64, limit: u64) -> Loading<'_, Vec<Audited>> {
    Box::pin(async move {
        sqlx::query_as(sql::AUDIT_AFTER)
            .bind(integer(after))
            .bind(integer(limit))
            .fetch_all(conn)
            .await
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_told_as_done_that_only_began_or_failed() {
        let told = |action: &str| {
            let action = serde_json::from_str(action).unwrap();
            let summary = Summary::of(&action);
            (summary.with(""), summary.outcome(&Ok(Outcome::Changed)))
        };
        let change = "make controller c2 the leader".to_owned();
        for (outcome, expected) in [
            // As older logs have it.
            ("", "done"),
            (r#", "outcome": "begun""#, "begun"),
            (r#", "outcome": "failed: it is away""#, "failed: it is away"),
        ] {
            let action = format!(r#"{{"action": "note", "name": "{change}"{outcome}}}"#);
            assert_eq!(told(&action), (change.clone(), expected.to_owned()));
        }
    }
}
