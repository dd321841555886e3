//! Scrubs as the catalogue keeps them: of each volume the one that is under way, or the last.
//!
//! ```text
//!            every copy was compared: complete        very much differed: too-much
//!   running ---------------------------------------------------------------------->
//!            somebody ended it: cancelled              it took far too long: overdue
//! ```

use sqlx::sqlite::SqliteRow;
use sqlx::{Error, Row};
use stor_replication::ids::{ReplicaId, ScrubRun};
use stor_replication::scrub::{ScrubAsk, ScrubEnd};

/// Life of a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScrubPhase {
    /// An engine is at it, or will be.
    Running,
    /// Everything was compared.
    Complete,
    /// Ended because so much differed.
    TooMuch,
    /// Somebody ended it.
    Cancelled,
    /// It did not come to its end in time.
    Overdue,
}

impl ScrubPhase {
    const WORDS: [(Self, &'static str); 5] = [
        (Self::Running, "running"),
        (Self::Complete, "complete"),
        (Self::TooMuch, "too-much"),
        (Self::Cancelled, "cancelled"),
        (Self::Overdue, "overdue"),
    ];

    /// As it is stored.
    pub fn word(self) -> &'static str {
        Self::WORDS
            .iter()
            .find(|(phase, _)| *phase == self)
            .map_or("", |(_, word)| word)
    }

    /// As which it ends.
    pub fn of_end(end: ScrubEnd) -> Self {
        match end {
            ScrubEnd::Complete => Self::Complete,
            ScrubEnd::TooMuch => Self::TooMuch,
        }
    }
}

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scrub {
    /// Rises with each scrub of the volume.
    pub run: u64,
    /// Where in its life it is.
    pub phase: ScrubPhase,
    /// The cluster began it by itself.
    pub scheduled: bool,
    /// What differs is made equal, where it is known what is right.
    pub mend: bool,
    /// Where it is not, this replica is right.
    pub prefer: Option<ReplicaId>,
    /// Bytes each replica may read a second.
    pub rate: u64,
    /// Everything before is done.
    pub cursor: u64,
    /// Reports heard of it.
    pub reports: u32,
    /// Places that differed or could not be read.
    pub found: u32,
    /// Of these, made equal to a copy of which nobody could know that it is right.
    pub chosen: u32,
    /// Made equal.
    pub mended: u32,
    /// Still differ.
    pub remaining: u32,
    /// Of those found, places that some copy can't read while all others agree.
    pub unreadable: u32,
    /// Places in which copies differed when it began; `None` if that was below [`crate::feature_version::DIFFERENCES_KEPT`].
    pub inherited: Option<u32>,
    /// When it began.
    pub begun: String,
    /// When it ended.
    pub ended: Option<String>,
    /// When one came to its end, last.
    pub completed: Option<String>,
    /// Found since somebody acknowledged it, or a scrub found nothing.
    pub open: u64,
    /// Of these, chosen or remaining.
    pub open_bad: u64,
}

impl Scrub {
    /// An engine is at it, or will be.
    pub fn is_running(&self) -> bool {
        self.phase == ScrubPhase::Running
    }

    /// In how many places copies that can be read may say different things. What an earlier scrub has left counts until this one has
    /// compared everything.
    pub fn differing(&self) -> u32 {
        let Some(inherited) = self.inherited else {
            return self.remaining;
        };
        let mismatched = self.found.saturating_sub(self.unreadable);
        if self.phase == ScrubPhase::Complete {
            return mismatched.min(self.remaining);
        }
        // That a place is left as it is comes with a later report than that it was found.
        mismatched
            .min(self.found.saturating_sub(self.mended))
            .max(inherited)
    }

    /// What its engine is asked, while it is under way.
    pub fn ask(&self) -> Option<ScrubAsk> {
        self.is_running().then_some(ScrubAsk {
            run: ScrubRun(self.run),
            from: self.cursor,
            reports: self.reports,
            found: self.found,
            rate: self.rate,
            mend: self.mend,
            prefer: self.prefer,
        })
    }

    /// From a row of volumes with their scrubs beside them.
    pub(super) fn beside(row: &SqliteRow) -> Result<Option<Self>, Error> {
        let Some(word) = row.try_get::<Option<String>, _>("scrub_phase")? else {
            return Ok(None);
        };
        let phase = ScrubPhase::WORDS.iter().find(|(_, known)| *known == word);
        let phase = phase
            .map(|(phase, _)| *phase)
            .ok_or_else(|| Error::ColumnDecode {
                index: "scrub_phase".into(),
                source: format!("unexpected value {word:?}").into(),
            })?;
        Ok(Some(Self {
            run: row.try_get("run")?,
            phase,
            scheduled: row.try_get("scheduled")?,
            mend: row.try_get("mend")?,
            prefer: row.try_get::<Option<u32>, _>("prefer")?.map(ReplicaId),
            rate: row.try_get("rate")?,
            cursor: row.try_get("cursor")?,
            reports: row.try_get("reports")?,
            found: row.try_get("found")?,
            chosen: row.try_get("chosen")?,
            mended: row.try_get("mended")?,
            remaining: row.try_get("remaining")?,
            unreadable: row.try_get("unreadable")?,
            inherited: row.try_get("inherited")?,
            begun: row.try_get("begun")?,
            ended: row.try_get("ended")?,
            completed: row.try_get("completed")?,
            open: row.try_get("open")?,
            open_bad: row.try_get("open_bad")?,
        }))
    }
}

/// So many of what scrubs find, in words.
pub(super) fn places(count: u64) -> String {
    match count {
        1 => "1 place".to_owned(),
        count => format!("{count} places"),
    }
}
