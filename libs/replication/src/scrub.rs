//! Scrub tasks and reports. A scrub compares all replicas of a volume and repairs mismatches.

use serde::{Deserialize, Serialize};

use crate::ids::{ReplicaId, ScrubRun};
use crate::range::ByteRange;

/// The catalogue's request to an engine to run a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScrubTask {
    /// The number of the scrub within the volume.
    pub run: ScrubRun,
    /// The offset at which to resume. The scrub is complete up to it.
    pub from: u64,
    /// Number of reports recorded so far. The next report carries this number.
    pub reports: u32,
    /// Number of findings recorded so far. No engine uses it, but those of release 0.5.0 require the field.
    pub found: u32,
    /// Read rate limit for each replica, in bytes per second.
    pub rate: u64,
    /// Whether to repair findings whose authoritative data is known. Otherwise findings are only reported.
    #[serde(rename = "mend")]
    pub repair: bool,
    /// The replica that the operator has declared authoritative for mismatches without a majority.
    #[serde(default)]
    pub prefer: Option<ReplicaId>,
    /// Whether to accept the content of sectors that are damaged on every replica, so that reads succeed again. The
    /// content comes from `prefer` if it is set. A sector that no disk can read becomes zeroes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept: bool,
}

impl ScrubTask {
    /// Returns whether a finding should be repaired. Without a majority, any replica may be the only correct
    /// one, so nothing is overwritten until the operator chooses a replica. Overwriting only unreadable data
    /// is always safe.
    //= docs/dev/replication.md#C2
    pub fn should_repair(&self, found: &Finding) -> bool {
        let chosen_by_operator = self.prefer.is_some() && found.authoritative == self.prefer;
        let is_safe = found.has_majority() || found.mismatched.is_empty() || mutation!(ScrubGuesses);
        self.repair && (found.authoritative.is_some() || self.accept) && (is_safe || chosen_by_operator)
    }
}

/// An engine's progress report for a scrub, sent to the catalogue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScrubReport {
    /// The number of the scrub.
    pub run: ScrubRun,
    /// Number of earlier reports of this scrub. The catalogue rejects a duplicate, so no report counts twice
    /// (C4).
    pub reports: u32,
    /// The scrub is complete up to this offset.
    pub cursor: u64,
    /// New findings. They are repaired only after the catalogue has recorded this report (C4).
    pub findings: Vec<Finding>,
    /// Number of previously reported findings that are now repaired.
    #[serde(rename = "mended")]
    pub repaired: u32,
    /// Number of previously reported findings that were left unrepaired.
    #[serde(rename = "left")]
    pub unrepaired: u32,
    /// Set in the final report.
    pub end: Option<ScrubEnd>,
}

/// How a scrub ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ScrubEnd {
    /// The whole volume was compared.
    Complete,
    /// The engine gave up after 256 findings. Only what release 0.3.0 or older has stored has this value.
    #[serde(rename = "too-much")]
    TooManyMismatches,
}

impl ScrubEnd {
    /// Returns the name used in reports and in the catalogue.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::TooManyMismatches => "too-much",
        }
    }

    /// Parses a name returned by [`ScrubEnd::as_str`].
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Complete, Self::TooManyMismatches]
            .into_iter()
            .find(|end| end.as_str() == name)
    }
}

/// An extent in which replicas differ or which a replica cannot read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Finding {
    /// The offset of the first byte.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
    /// The replicas whose data differs from that of `authoritative`.
    #[serde(rename = "wrong")]
    pub mismatched: Vec<ReplicaId>,
    /// The replicas that cannot read the extent, or whose checksums show that it is damaged.
    pub unreadable: Vec<ReplicaId>,
    /// A replica of the majority, or the tie-break choice if there is no majority (C2). `None` if no replica
    /// can read the extent.
    #[serde(rename = "right")]
    pub authoritative: Option<ReplicaId>,
    /// Number of replicas that have the same data as `authoritative`, including that replica.
    #[serde(rename = "agree")]
    pub agreeing: u8,
    /// Number of replicas that could read the extent.
    #[serde(rename = "of")]
    pub readable: u8,
}

impl Finding {
    /// Returns the byte range of the finding.
    pub fn range(&self) -> ByteRange {
        ByteRange::new(self.offset, self.length)
    }

    /// Returns whether at least two replicas, and more than half of the readable ones, agree. Otherwise the
    /// authoritative replica is only a tie-break choice.
    pub fn has_majority(&self) -> bool {
        self.agreeing > 1 && u16::from(self.agreeing) * 2 > u16::from(self.readable)
    }

    /// Returns whether the currently unreadable replicas could form a majority for different data if a retry
    /// succeeds.
    pub fn may_change_on_retry(&self) -> bool {
        let all = usize::from(self.readable) + self.unreadable.len();
        self.authoritative.is_some() && !self.has_majority() && !self.unreadable.is_empty() && all > 2
    }
}
