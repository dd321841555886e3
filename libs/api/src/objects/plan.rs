//! The result of a dry run: its steps, its placement and its consequences.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The request header that lists the IDs of the consequences that a user has confirmed, separated by commas. The
/// controller refuses the request if it has any other that needs a confirmation.
pub const CONFIRMED_HEADER: &str = "stor-confirmed";
/// The problem code of that refusal.
pub const PLAN_CHANGED: &str = "plan-changed";

/// The result of a dry run (`?dry_run=true`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Plan {
    /// The steps that the request would perform, one line each.
    pub steps: Vec<String>,
    /// The placement decision for every node. Empty if the request places no replicas.
    pub placement: Vec<PlacementVerdict>,
    /// What a user should know before the request is sent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub consequences: Vec<Consequence>,
    /// Remarks that need no decision, one line each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl Plan {
    /// A plan without consequences.
    pub fn new(steps: Vec<String>, placement: Vec<PlacementVerdict>) -> Self {
        Self {
            steps,
            placement,
            consequences: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Adds the plan of a further request.
    pub fn append(&mut self, other: Self) {
        self.steps.extend(other.steps);
        self.placement.extend(other.placement);
        self.consequences.extend(other.consequences);
        self.notes.extend(other.notes);
    }

    /// The consequences that a user should confirm.
    pub fn risks(&self) -> impl Iterator<Item = &Consequence> {
        let all = self.consequences.iter();
        all.filter(|one| one.kind != ConsequenceKind::AlreadyExists)
    }

    /// The value of [`CONFIRMED_HEADER`] that accepts this plan.
    pub fn confirmation(&self) -> String {
        let ids: Vec<_> = self.risks().map(|risk| risk.id.as_str()).collect();
        if ids.is_empty() {
            "none".to_owned()
        } else {
            ids.join(",")
        }
    }
}

/// The placement decision for one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlacementVerdict {
    /// Node name.
    pub node: String,
    /// The pool considered on the node. Empty if the node has none.
    pub pool: String,
    /// Whether the node receives a replica.
    pub chosen: bool,
    /// Description of the first rule that excluded the node. Empty if the node was chosen.
    pub reason: String,
}

/// An effect of a request that a user may not intend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Consequence {
    /// The kind of effect.
    pub kind: ConsequenceKind,
    /// The effect, in full sentences.
    pub message: String,
    /// The volumes that are left behind. Empty for other kinds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Identifies the consequence in the header `Stor-Confirmed`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
}

impl Consequence {
    /// Makes the ID depend on the ID of an object, so that a confirmation does not hold for another one of the same name.
    #[must_use]
    pub fn about(mut self, object: impl std::fmt::Display) -> Self {
        let hash = blake3::hash(format!("{} {object}", self.id).as_bytes());
        self.id = hash.to_hex().chars().take(12).collect();
        self
    }
}

/// The kind of a consequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ConsequenceKind {
    /// Data is deleted, now or later.
    DeletesData,
    /// A volume has fewer replicas afterwards.
    LowersRedundancy,
    /// A volume's backups or scheduled snapshots end, cover less time, or no longer hold its data.
    ReducesBackups,
    /// I/O fails or stalls.
    InterruptsIo,
    /// Existing volumes do not follow the change of their class.
    LeavesVolumesBehind,
    /// Nothing happens, because the object exists.
    AlreadyExists,
    /// A kind that a newer release has added.
    #[serde(other)]
    Other,
}

impl ConsequenceKind {
    /// The kinds that a user can accept.
    pub const RISKS: [Self; 5] = [
        Self::DeletesData,
        Self::LowersRedundancy,
        Self::ReducesBackups,
        Self::InterruptsIo,
        Self::LeavesVolumesBehind,
    ];

    /// A consequence of this kind.
    pub fn because(self, message: impl Into<String>) -> Consequence {
        let message = message.into();
        let found = Consequence {
            kind: self,
            message: message.clone(),
            volumes: Vec::new(),
            id: String::new(),
        };
        found.about(message)
    }
}
