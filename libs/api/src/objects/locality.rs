//! API objects for data locality: a replica on the node that uses the volume.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The volume property that overrides the [`Locality`] of the volume's class.
pub const LOCALITY_PROPERTY: &str = "stor/locality";

/// Whether a replica moves to the node that uses the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Locality {
    /// Replicas stay where they are.
    Off,
    /// A replica moves if the placement rules and the free space allow it.
    BestEffort,
}

impl FromStr for Locality {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "off" => Ok(Self::Off),
            "best-effort" => Ok(Self::BestEffort),
            _ => Err("expected best-effort or off"),
        }
    }
}

impl fmt::Display for Locality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::BestEffort => "best-effort",
        })
    }
}

/// The state of a volume with data locality.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LocalityStatus {
    /// Whether the node of the primary attachment has an in-sync replica.
    pub local: bool,
    /// Why the volume is not local.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

impl LocalityStatus {
    /// The state of a volume that is local unless there is an `obstacle`.
    pub fn new(obstacle: Option<String>) -> Self {
        Self {
            local: obstacle.is_none(),
            reason: obstacle.unwrap_or_default(),
        }
    }
}

impl fmt::Display for LocalityStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.local {
            f.write_str("local")
        } else {
            write!(f, "not local: {}", self.reason)
        }
    }
}
