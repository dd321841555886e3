//! The catalogue timeline that this node follows.
//!
//! A catalogue restored from a backup starts a new timeline, one generation above that of the backup.
//! Controllers of the previous timeline may still be running, and the same backup may have been restored
//! twice. Following two timelines would mean following two catalogues that assign the same epochs. A node
//! that has seen a generation therefore never accepts a lower one, or a different timeline of the same
//! generation.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stor_satellite_control::state_file::{self, ReplaceError, StateFileError};
use thiserror::Error;

/// The newest file format version that this binary can read.
const VERSION: u32 = 1;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct TimelineRecord {
    version: u32,
    #[serde(rename = "history")]
    timeline: String,
    generation: u64,
}

/// An error loading or storing the timeline, or a rejected timeline.
#[derive(Debug, Error)]
pub enum TimelineError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The timeline file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{} is corrupt ({source}). It records which catalogue this node follows. If the catalogue was not \
         restored recently, delete the file and restart the satellite; otherwise stop the controllers of \
         the old catalogue first", path.display())]
    Corrupt {
        /// The timeline file.
        path: PathBuf,
        /// The JSON error.
        source: serde_json::Error,
    },
    /// The file was written by a newer release.
    #[error("{} has format version {version}, but this stor-satellite supports only up to {VERSION}: install \
         the newer release", path.display())]
    Newer {
        /// The timeline file.
        path: PathBuf,
        /// The format version found in the file.
        version: u32,
    },
    /// The file cannot be written.
    #[error(transparent)]
    Write(#[from] ReplaceError),
    /// The controller belongs to a superseded catalogue, or to a second restore of the same backup.
    #[error(
        "the controller's catalogue (timeline {timeline}, generation {generation}) is not the one that this \
         node follows (timeline {followed}, generation {followed_generation}): stop the controllers of the obsolete \
         catalogue. If one backup was restored twice, back up the new catalogue and restore that. To move a \
         diskless node to another cluster, use --rejoin or `stor-satellite reset`"
    )]
    Superseded {
        /// The controller's timeline.
        timeline: String,
        /// The controller's generation.
        generation: u64,
        /// The timeline that this node follows.
        followed: String,
        /// The generation that this node follows.
        followed_generation: u64,
    },
}

/// The timeline to which this node is pinned, and the path of its file.
#[derive(Debug)]
pub struct TimelinePin {
    path: PathBuf,
    followed: Option<TimelineRecord>,
}

impl TimelinePin {
    /// Loads the pinned timeline. Without a file, the node accepts the first timeline that it sees.
    pub fn load(path: &Path) -> Result<Self, TimelineError> {
        let path = path.to_owned();
        match state_file::read_record(&path, VERSION) {
            Ok(followed) => Ok(Self { path, followed }),
            Err(StateFileError::Read(source)) => Err(TimelineError::Read { path, source }),
            Err(StateFileError::Corrupt(source)) => Err(TimelineError::Corrupt { path, source }),
            Err(StateFileError::Newer(version)) => Err(TimelineError::Newer { path, version }),
        }
    }

    /// Accepts a controller's timeline and stores it durably, or rejects it.
    pub fn admit(&mut self, timeline: &str, generation: u64) -> Result<(), TimelineError> {
        match &self.followed {
            Some(current) if current.timeline == timeline => return Ok(()),
            // A controller from a release without timelines. Its catalogue cannot have been restored.
            None if timeline.is_empty() => return Ok(()),
            Some(current) if current.generation == 0 && timeline.is_empty() => return Ok(()),
            Some(current) if generation <= current.generation => {
                return Err(TimelineError::Superseded {
                    timeline: timeline.to_owned(),
                    generation,
                    followed: current.timeline.clone(),
                    followed_generation: current.generation,
                });
            }
            Some(current) => tracing::warn!(
                timeline, generation, before = %current.timeline,
                "the catalogue was restored from a backup; this node now follows the new timeline"
            ),
            None => {}
        }
        let followed = TimelineRecord {
            version: VERSION,
            timeline: timeline.to_owned(),
            generation,
        };
        let text = serde_json::to_vec(&followed).map_err(|source| TimelineError::Corrupt {
            path: self.path.clone(),
            source,
        })?;
        state_file::replace(&self.path, &text)?;
        self.followed = Some(followed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn superseded_timelines_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.json");
        let mut pin = TimelinePin::load(&path).unwrap();
        pin.admit("", 0).unwrap();
        pin.admit("a", 0).unwrap();
        pin.admit("", 0).unwrap();
        assert!(pin.admit("b", 0).is_err(), "another cluster");
        pin.admit("c", 1).unwrap();
        let mut pin = TimelinePin::load(&path).unwrap();
        for (timeline, generation) in [("a", 0), ("d", 1), ("", 0), ("e", 0)] {
            let rejected = pin.admit(timeline, generation);
            assert!(
                matches!(rejected, Err(TimelineError::Superseded { .. })),
                "{timeline}"
            );
        }
        pin.admit("c", 1).unwrap();
        pin.admit("f", 5).unwrap();
        fs::write(&path, b"{").unwrap();
        std::assert_matches!(TimelinePin::load(&path), Err(TimelineError::Corrupt { .. }));
        fs::write(&path, br#"{"version":2,"otherwise":9}"#).unwrap();
        std::assert_matches!(
            TimelinePin::load(&path),
            Err(TimelineError::Newer { version: 2, .. })
        );
    }
}
