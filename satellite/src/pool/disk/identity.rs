//! Which disk is at a path. Model and serial number tell it of most, but many virtual disks have neither: another one of
//! the same size at the same path looks the same. The kernel tells them apart as long as it runs.

use std::fmt::{self, Display, Formatter};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::diskseq;

/// What is known of a disk beyond what it says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Identity {
    /// Its world-wide name; empty where it has none.
    pub wwid: String,
    /// In which boot the kernel gave it its number.
    pub boot: String,
    /// The kernel gives each disk that appears another one (`diskseq`); zero where it gives none, before Linux 5.15.
    pub number: u64,
}

impl Identity {
    /// Of the disk at a path now, or of the disk that the device there is a part of.
    pub(in crate::pool) fn of(path: &Path) -> Self {
        let Ok(metadata) = fs::metadata(path) else {
            return Self::default();
        };
        let devices = Path::new(diskseq::DEVICES);
        // A number is worth nothing without its boot.
        let boot = stor_device::clock::boot_id().unwrap_or_default();
        let number = diskseq::appearance(devices, metadata.rdev()).filter(|_| !boot.is_empty());
        Self {
            wwid: diskseq::wwid(devices, metadata.rdev()).unwrap_or_default(),
            boot,
            number: number.unwrap_or(0),
        }
    }

    /// Whether the disk that is at the path `now` can be this one.
    pub(in crate::pool) fn may_be(&self, now: &Self) -> bool {
        if self.number > 0 && self.boot == now.boot {
            self.number == now.number
        } else {
            self.wwid == now.wwid
        }
    }

    /// Its number is of an earlier boot, and it has no name that would last.
    pub(in crate::pool) fn is_forgotten(&self, now: &Self) -> bool {
        self.number > 0 && self.boot != now.boot && self.wwid.is_empty()
    }
}

impl Display for Identity {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if !self.wwid.is_empty() {
            write!(f, ", WWID {:?}", self.wwid)?;
        }
        if self.number > 0 {
            write!(f, ", number {} of boot {}", self.number, self.boot)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use stor_device::loopdev::{self, AttachOptions};

    use super::*;

    fn identity(wwid: &str, boot: &str, number: u64) -> Identity {
        let [wwid, boot] = [wwid, boot].map(str::to_owned);
        Identity { wwid, boot, number }
    }

    #[test]
    fn numbers_count_within_a_boot_and_names_beyond() {
        for (chosen, now, may_be, is_forgotten) in [
            (("", "a", 7), ("", "a", 7), true, false),
            (("", "a", 7), ("", "a", 8), false, false),
            (("w", "a", 7), ("w", "a", 8), false, false),
            (("", "a", 7), ("", "b", 7), true, true),
            (("w", "a", 7), ("w", "b", 9), true, false),
            (("w", "a", 7), ("x", "b", 7), false, false),
            (("w", "a", 7), ("", "b", 7), false, false),
            // Kernels that don't number disks.
            (("", "a", 0), ("", "b", 0), true, false),
            (("w", "a", 0), ("x", "a", 0), false, false),
        ] {
            let (chosen, now) = (
                identity(chosen.0, chosen.1, chosen.2),
                identity(now.0, now.1, now.2),
            );
            assert_eq!(chosen.may_be(&now), may_be, "{chosen:?} {now:?}");
            assert_eq!(chosen.is_forgotten(&now), is_forgotten, "{chosen:?} {now:?}");
        }
    }

    /// A loop device is the nearest thing to a virtual disk that is exchanged: no model, no serial number, the same path.
    #[test]
    fn another_disk_of_the_same_size_at_the_same_path_is_another() {
        if let Err(why) = loopdev::is_available() {
            return stor_test_support::skipped(
                "another_disk_of_the_same_size_at_the_same_path_is_another",
                why,
            );
        }
        let directory = tempfile::tempdir().unwrap();
        let attach = |name: &str| {
            let path = directory.path().join(name);
            let file = File::options()
                .create_new(true)
                .read(true)
                .write(true)
                .open(&path)
                .unwrap();
            file.set_len(1 << 20).unwrap();
            loopdev::attach(&file, &path, AttachOptions::default()).unwrap()
        };
        let mut seen: Vec<(std::path::PathBuf, Identity)> = Vec::new();
        // Others may take a device that is free; one of a few comes back.
        for turn in 0..50 {
            let device = attach(&turn.to_string());
            let now = Identity::of(&device.path);
            assert_eq!(
                now,
                Identity::of(&device.path),
                "it is the same as long as it is there"
            );
            loopdev::detach(device.number, &directory.path().join(turn.to_string())).unwrap();
            if now.number == 0 {
                return stor_test_support::skipped(
                    "another_disk_of_the_same_size_at_the_same_path_is_another",
                    "Linux 5.15",
                );
            }
            if let Some((_, before)) = seen.iter().find(|(path, _)| *path == device.path) {
                assert!(!before.may_be(&now), "{before:?} is taken for {now:?}");
                return;
            }
            seen.push((device.path, now));
        }
        panic!("no loop device was given twice: {seen:?}");
    }
}
