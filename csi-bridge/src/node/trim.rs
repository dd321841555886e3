//! Periodic trimming of mounted file systems, which returns the space of deleted files to the pools.
//!
//! One volume is trimmed at a time, in small ranges. Each volume has a file, so that a restart neither delays nor
//! repeats a trim. The file holds the next offset during a trim. Otherwise it is empty, and the interval counts
//! from its modification time.

use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use stor_input::duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::stage::mount_table_error;
use super::{Node, filesystem, mounts};

/// Size of one range: a block group of ext4, which remembers the groups that it has trimmed.
const STEP_BYTES: u64 = 128 << 20;
/// After this time, the other volumes no longer wait for a range.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// A pause is at least this multiple of the time that its range took, so that slow storage is trimmed more slowly.
const PAUSE_PER_STEP_TIME: u32 = 3;
/// Maximum delay of a volume's first trim on a node. A volume may never stay for a whole interval.
const MAX_FIRST_DELAY: Duration = Duration::from_hours(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_mins(1);

/// The settings for trimming.
#[derive(clap::Args, Clone, Copy, Debug)]
pub(crate) struct TrimSettings {
    /// Time between two trims of a mounted volume, which free the space of deleted files; 0 turns trimming off.
    #[arg(long, env = "STOR_TRIM_INTERVAL", value_name = "DURATION", default_value = "7d", value_parser = duration::seconds)]
    trim_interval: u64,
    /// Maximum size of the file system range that this node trims per second, at least 1Mi.
    #[arg(long, env = "STOR_TRIM_RATE", value_name = "SIZE", default_value = "128Mi", value_parser = rate)]
    trim_rate: NonZeroU64,
}

fn rate(text: &str) -> Result<NonZeroU64, String> {
    let bytes = stor_api::size::parse(text).map_err(|error| error.to_string())?;
    let rate = NonZeroU64::new(bytes).filter(|_| bytes >= 1 << 20);
    rate.ok_or_else(|| "use a size of at least 1Mi, such as 128Mi".to_owned())
}

/// The volumes to trim, with their progress.
#[derive(Debug)]
pub(super) struct Schedule {
    directory: PathBuf,
    interval: Duration,
    min_pause: Duration,
}

impl Schedule {
    fn add(&self, volume: &str) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let last = SystemTime::now().checked_sub(self.interval.saturating_sub(MAX_FIRST_DELAY));
        match File::create_new(self.directory.join(volume)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            file => file?.set_modified(last.unwrap_or(SystemTime::UNIX_EPOCH)),
        }
    }

    /// The volumes that are due, each with its next offset. The one that has waited longest comes first.
    fn due(&self, now: SystemTime) -> Vec<(String, u64)> {
        let read = |entry: fs::DirEntry| {
            let last = entry.metadata().ok()?.modified().ok()?;
            let age = now.duration_since(last).unwrap_or_else(|ahead| ahead.duration());
            let offset = fs::read_to_string(entry.path())
                .ok()
                .and_then(|text| text.parse().ok());
            let offset = offset.or((age >= self.interval).then_some(0))?;
            Some((last, (entry.file_name().into_string().ok()?, offset)))
        };
        let mut due: Vec<_> = fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(read)
            .collect();
        due.sort();
        due.into_iter().map(|(_, volume)| volume).collect()
    }
}

/// The result of trimming one range.
enum Step {
    Trimmed,
    Finished,
    NotMounted,
    /// The range is tried again later.
    Postponed,
}

impl Node {
    /// Starts to trim in the background. The progress is stored beside the plugin's socket.
    pub(crate) fn with_trimming(mut self, settings: TrimSettings, endpoint: &Path) -> Self {
        if settings.trim_interval > 0 {
            let schedule = Arc::new(Schedule {
                directory: endpoint.with_extension("trim"),
                interval: Duration::from_secs(settings.trim_interval),
                min_pause: Duration::from_millis(STEP_BYTES * 1000 / settings.trim_rate),
            });
            self.trims = Some(Arc::clone(&schedule));
            tokio::spawn(self.clone().run_trims(schedule));
        }
        self
    }

    /// Adds a volume unless it is scheduled. The satellite must know its name, which becomes a file name.
    pub(super) fn schedule_trim(&self, volume: &str) {
        if let Some(Err(error)) = self.trims.as_ref().map(|schedule| schedule.add(volume)) {
            tracing::warn!(volume, %error, "cannot schedule trimming; check the directory of the plugin's socket");
        }
    }

    async fn run_trims(self, schedule: Arc<Schedule>) {
        loop {
            for (volume, offset) in schedule.due(SystemTime::now()) {
                if let Err(error) = self.trim(&schedule, &volume, offset).await {
                    tracing::warn!(volume, %error, "cannot record the progress of trimming");
                }
            }
            sleep(schedule.interval.min(MAX_POLL_INTERVAL)).await;
        }
    }

    async fn trim(&self, schedule: &Schedule, volume: &str, mut offset: u64) -> io::Result<()> {
        let record = schedule.directory.join(volume);
        loop {
            let start = Instant::now();
            match self.trim_range(volume, offset).await {
                Ok(Step::Trimmed) => offset += STEP_BYTES,
                Ok(Step::Postponed) => return Ok(()),
                Ok(Step::NotMounted) => return fs::remove_file(record),
                Ok(Step::Finished) => {
                    tracing::info!(volume, "trimmed");
                    break;
                }
                Err(error) => {
                    tracing::warn!(
                        volume,
                        error = error.message(),
                        "cannot trim; retrying after the interval"
                    );
                    break;
                }
            }
            fs::write(&record, offset.to_string())?;
            sleep(schedule.min_pause.max(start.elapsed() * PAUSE_PER_STEP_TIME)).await;
        }
        File::create(record)?.set_modified(SystemTime::now())
    }

    async fn trim_range(&self, volume: &str, offset: u64) -> Result<Step, Status> {
        let device = match self.satellite.condition(volume).await {
            Ok(None) => return Ok(Step::NotMounted),
            Ok(Some(reply)) if offset >= reply.size_bytes => return Ok(Step::Finished),
            Ok(Some(reply)) if reply.serves => (reply.major, reply.minor),
            Ok(Some(_)) | Err(_) => return Ok(Step::Postponed),
        };
        let unreadable = |error| mount_table_error(&error);
        // The oldest mount is the staged one.
        let Some(path) = mounts::elsewhere(device, &[])
            .map_err(unreadable)?
            .into_iter()
            .next()
        else {
            return Ok(Step::NotMounted);
        };
        let Some(lease) = self.unmounts.lease(&path) else {
            return Ok(Step::Postponed);
        };
        // Only the lease keeps the path from turning into a directory of the node's own disk.
        if mounts::at(&path)
            .map_err(unreadable)?
            .is_none_or(|mount| mount.device != device || mount.read_only)
        {
            return Ok(Step::NotMounted);
        }
        let step = tokio::spawn(async move {
            let range = [
                "--offset",
                &offset.to_string(),
                "--length",
                &STEP_BYTES.to_string(),
            ];
            filesystem::run_checked("fstrim", &range, &path, lease.revoked()).await
        });
        let Ok(Ok(result)) = timeout(STEP_TIMEOUT, step).await else {
            // The next range is postponed until this one has returned its lease.
            return Ok(Step::Trimmed);
        };
        match result {
            Ok(()) => Ok(Step::Trimmed),
            Err(error) if error.code() == Code::Aborted => Ok(Step::Postponed),
            // The file system is smaller than the volume.
            Err(error) if offset > 0 && error.message().contains("Invalid argument") => Ok(Step::Finished),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_trim_is_early_and_adding_a_volume_again_keeps_its_progress() {
        let directory = tempfile::tempdir().unwrap();
        let schedule = Schedule {
            directory: directory.path().to_owned(),
            interval: Duration::from_hours(24),
            min_pause: Duration::ZERO,
        };
        fs::write(directory.path().join("begun"), "4096").unwrap();
        fs::write(directory.path().join("done"), "").unwrap();
        for volume in ["new", "begun", "done"] {
            schedule.add(volume).unwrap();
        }
        let after = |hours| schedule.due(SystemTime::now() + Duration::from_hours(hours));
        assert_eq!(after(0), [("begun".to_owned(), 4096)]);
        assert_eq!(after(2), [("new".to_owned(), 0), ("begun".to_owned(), 4096)]);
        assert_eq!(after(25).len(), 3);
    }
}
