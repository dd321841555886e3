//! API objects for checksums at rest and the damage that they reveal.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Whether a volume should have checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Checksums {
    /// Replicas check every read.
    On,
    /// Only a comparison of replicas finds damage.
    Off,
}

impl Checksums {
    /// Whether this is [`Self::On`].
    pub fn is_on(self) -> bool {
        self == Self::On
    }
}

impl From<bool> for Checksums {
    fn from(is_on: bool) -> Self {
        if is_on { Self::On } else { Self::Off }
    }
}

impl FromStr for Checksums {
    type Err = &'static str;

    /// Also accepts `true` and `false`, into which YAML turns an unquoted `on` and `off`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().to_ascii_lowercase().as_str() {
            "on" | "true" => Ok(Self::On),
            "off" | "false" => Ok(Self::Off),
            _ => Err("expected on or off"),
        }
    }
}

impl fmt::Display for Checksums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_on() { "on" } else { "off" })
    }
}

/// Request to turn the checksums of a volume on or off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChecksumChange {
    /// The new setting.
    pub checksums: Checksums,
}

/// How much of a volume has checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ChecksumState {
    /// None of it.
    #[default]
    Off,
    /// New writes, and the older data that has been converted.
    Converting,
    /// All of it.
    On,
}

/// The checksums of a volume, and its known damage.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ChecksumStatus {
    /// How much of the volume has checksums.
    pub state: ChecksumState,
    /// The progress of a conversion, from 0 to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<f64>,
    /// Bytes that are not fully checked yet, in a conversion or after a crash: the most of any replica.
    pub unconfirmed_bytes: u64,
    /// What keeps those bytes from being confirmed. Empty if nothing does.
    pub reason: String,
    /// The offsets of up to 256 sectors of 4096 bytes that are damaged on every replica. Reading them fails.
    pub lost_offsets: Vec<u64>,
    /// The nodes whose in-sync replica has unrepaired damage, other than the lost sectors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_replicas: Vec<String>,
    /// Number of extents that the latest scrub repaired from their only good copy.
    pub repaired_from_last_copy: u32,
    /// Number of snapshot replicas that remain to be verified.
    pub snapshots_pending: u64,
    /// Number of snapshot replicas that were repaired since the latest scrub started.
    pub snapshots_repaired: u32,
    /// Number of snapshot replicas in which the latest scrub met data that no checksum covers.
    pub snapshots_unverified: u32,
    /// The snapshot replicas with unrepaired damage.
    pub damaged_snapshots: Vec<DamagedSnapshot>,
}

impl fmt::Display for ChecksumStatus {
    /// Writes the state and its progress, without the damage.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.state, self.unconfirmed_bytes) {
            (ChecksumState::Off, _) => f.write_str("off"),
            (ChecksumState::Converting, _) => {
                write!(f, "converting, {} %", self.percent.unwrap_or(0.0).floor())
            }
            (ChecksumState::On, 0) => f.write_str("on"),
            (ChecksumState::On, bytes) => write!(f, "on, {} unconfirmed", crate::size::format(bytes)),
        }?;
        if !self.reason.is_empty() {
            write!(f, "; waiting: {}", self.reason)?;
        }
        Ok(())
    }
}

/// A snapshot replica that does not match its checksums.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DamagedSnapshot {
    /// Snapshot name.
    pub name: String,
    /// The node that holds the snapshot replica.
    pub node: String,
    /// Number of damaged sectors.
    pub sectors: u64,
    /// The offsets of the first of them.
    pub offsets: Vec<u64>,
}

impl fmt::Display for DamagedSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            name,
            node,
            sectors,
            offsets,
        } = self;
        let (plural, first) = (
            if *sectors == 1 { "" } else { "s" },
            offsets.first().unwrap_or(&0),
        );
        write!(
            f,
            "{name} on {node} ({sectors} sector{plural}, from offset {first})"
        )
    }
}
