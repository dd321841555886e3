//! Undoing a failed setup of a controller's directory.

use std::fs;
use std::path::Path;

use super::{FILE, LOST_AND_FOUND, SettingsError, io_error};

/// The state of a directory before a controller was set up in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InitialState {
    /// The directory did not exist.
    Absent,
    /// The directory existed, but had no settings file.
    Empty,
    /// The directory contained a complete or unfinished controller setup.
    Controller,
}

impl InitialState {
    /// Determines the current state of `dir`.
    pub fn detect(dir: &Path) -> Self {
        if dir.join(FILE).exists() {
            Self::Controller
        } else if dir.exists() {
            Self::Empty
        } else {
            Self::Absent
        }
    }

    /// Undoes a failed setup that no other controller knows about. A controller that was already in the
    /// directory is kept.
    pub fn restore(self, dir: &Path) -> Result<(), SettingsError> {
        let removed = match self {
            Self::Controller => return Ok(()),
            Self::Absent => fs::remove_dir_all(dir),
            Self::Empty => fs::read_dir(dir).and_then(|entries| {
                for entry in entries {
                    let entry = entry?;
                    if entry.file_name() == LOST_AND_FOUND {
                        continue;
                    }
                    if entry.file_type()?.is_dir() {
                        fs::remove_dir_all(entry.path())?;
                    } else {
                        fs::remove_file(entry.path())?;
                    }
                }
                Ok(())
            }),
        };
        removed.map_err(io_error("cannot empty", dir))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Settings;
    use crate::settings::tests::setup_options;

    #[test]
    fn undoing_a_failed_setup_removes_only_its_files() {
        let outer = tempfile::tempdir().unwrap();
        let absent = outer.path().join("c1");
        let before = InitialState::detect(&absent);
        Settings::begin(&absent, setup_options("c1")).unwrap();
        before.restore(&absent).unwrap();
        assert!(!absent.exists() && outer.path().exists());

        let empty = outer.path().join("disk");
        fs::create_dir_all(empty.join(LOST_AND_FOUND)).unwrap();
        let before = InitialState::detect(&empty);
        Settings::begin(&empty, setup_options("c1")).unwrap();
        fs::create_dir(empty.join("snapshots")).unwrap();
        before.restore(&empty).unwrap();
        let remaining: Vec<_> = fs::read_dir(&empty)
            .unwrap()
            .map(|e| e.unwrap().file_name())
            .collect();
        assert_eq!(remaining, [LOST_AND_FOUND]);

        Settings::begin(&empty, setup_options("c1")).unwrap();
        InitialState::detect(&empty).restore(&empty).unwrap();
        assert!(
            empty.join(FILE).exists(),
            "an existing setup is kept, because other controllers may know it"
        );
    }
}
