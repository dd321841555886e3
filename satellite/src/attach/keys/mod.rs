//! The search for the data keys of encrypted volumes.
//!
//! A passphrase comes from a file in the key directory, from the key command, or from the CSI driver through the local API.
//! File access and key derivations run on blocking threads, and only one of each at a time. That bounds the memory
//! of the derivations, and the threads that a hung file system can hold.

mod command;
mod directory;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_encryption::{DataKey, Error, Passphrase};
use stor_host::lock;
use stor_replication::ids::VolumeId;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;

use directory::{FileVersion, Listing, MAX_CANDIDATES};

/// Interval at which a locked volume checks the key directory for new or changed files.
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The same on a node with a key command, which each search runs again.
const COMMAND_INTERVAL: Duration = Duration::from_secs(10);
const DIRECTORY_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The data key, or a message for the user that says why it has not been found yet.
pub(super) type SearchResult = Result<DataKey, String>;

/// The node's sources of keys.
#[derive(Debug)]
pub struct Keys {
    dir: PathBuf,
    command: Option<String>,
    file_access: Arc<Semaphore>,
    derivation: Arc<Semaphore>,
    /// The file that last matched. Many volumes usually share one key.
    last_match: Mutex<Option<PathBuf>>,
    /// The wrapped key of each volume that is being searched for, and where to send its data key.
    searches: Mutex<BTreeMap<VolumeId, (String, mpsc::Sender<SearchResult>)>>,
}

/// A running search for one volume's key. Dropping it ends the search.
#[derive(Debug)]
pub(super) struct Search {
    pub(super) wrapped_key: String,
    pub(super) results: mpsc::Receiver<SearchResult>,
    task: AbortHandle,
}

impl Drop for Search {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Keys {
    /// Uses the key directory `dir`, which need not exist, and then `command`.
    pub fn new(dir: PathBuf, command: Option<String>) -> Arc<Self> {
        Arc::new(Self {
            dir,
            command: command.filter(|line| !line.trim().is_empty()),
            file_access: Arc::new(Semaphore::new(1)),
            derivation: Arc::new(Semaphore::new(1)),
            last_match: Mutex::default(),
            searches: Mutex::default(),
        })
    }

    /// Starts searching for the key of the volume `name`. There is no retry limit: a key may be added any time.
    pub(super) fn search(self: &Arc<Self>, volume: VolumeId, name: String, wrapped_key: String) -> Search {
        let (sender, results) = mpsc::channel(2);
        let mut searches = lock(&self.searches);
        searches.retain(|_, (_, sender)| !sender.is_closed());
        searches.insert(volume, (wrapped_key.clone(), sender.clone()));
        let (keys, wrapped) = (Arc::clone(self), wrapped_key.clone());
        let task = tokio::spawn(async move {
            let mut wrong = BTreeSet::new();
            while sender
                .send(keys.find((volume, &name), &wrapped, &mut wrong).await)
                .await
                .is_ok()
            {
                tokio::time::sleep(
                    keys.command
                        .as_ref()
                        .map_or(RESCAN_INTERVAL, |_| COMMAND_INTERVAL),
                )
                .await;
            }
        });
        Search {
            wrapped_key,
            results,
            task: task.abort_handle(),
        }
    }

    /// Unlocks a volume with a passphrase. Does nothing unless its key is being searched for. Cancel-safe.
    pub async fn offer(&self, volume: VolumeId, passphrase: Passphrase) -> Result<(), Error> {
        let search = lock(&self.searches).get(&volume).cloned();
        if let Some((wrapped_key, sender)) = search.filter(|(_, sender)| !sender.is_closed()) {
            let key = self.unwrap(wrapped_key, passphrase).await?;
            // The search may have ended in the meantime.
            drop(sender.send(Ok(key)).await);
        }
        Ok(())
    }

    /// Tries the key directory, and then the command.
    async fn find(
        &self,
        volume: (VolumeId, &str),
        wrapped_key: &str,
        wrong: &mut BTreeSet<FileVersion>,
    ) -> SearchResult {
        let found = self.scan(volume.1, wrapped_key, wrong).await;
        let Some(line) = self.command.as_ref().filter(|_| found.is_err()) else {
            return found;
        };
        let problem = match command::run(line, volume, command::TIMEOUT).await {
            Ok(passphrase) => match self.unwrap(wrapped_key.to_owned(), passphrase).await {
                Ok(key) => return Ok(key),
                Err(Error::WrongKey) => "has printed a wrong key".to_owned(),
                Err(error) => return Err(format!("cannot unwrap the volume's key: {error}")),
            },
            Err(problem) => problem,
        };
        Err(format!(
            "the volume is encrypted, and the key command {problem}; check the setting key_command of this node, and its key service"
        ))
    }

    /// Tries the files of the key directory that are not known to be `wrong`.
    async fn scan(&self, name: &str, wrapped_key: &str, wrong: &mut BTreeSet<FileVersion>) -> SearchResult {
        let listing = self.read_directory(name).await?;
        wrong.retain(|known| listing.candidates.iter().any(|(file, _)| file == known));
        for (file, passphrase) in &listing.candidates {
            if wrong.contains(file) {
                continue;
            }
            match self.unwrap(wrapped_key.to_owned(), passphrase.clone()).await {
                Ok(key) => {
                    tracing::info!(volume = name, file = %file.path.display(), "found the volume's key");
                    *lock(&self.last_match) = Some(file.path.clone());
                    return Ok(key);
                }
                Err(Error::WrongKey) => wrong.insert(file.clone()),
                Err(error) => return Err(format!("cannot unwrap the volume's key: {error}")),
            };
        }
        Err(self.describe_failure(name, &listing))
    }

    async fn read_directory(&self, name: &str) -> Result<Listing, String> {
        let (dir, name, last_match) = (self.dir.clone(), name.to_owned(), lock(&self.last_match).clone());
        let read = exclusively(&self.file_access, move || {
            directory::read(&dir, &name, last_match)
        });
        let cause = match tokio::time::timeout(DIRECTORY_READ_TIMEOUT, read).await {
            Ok(Some(Ok(listing))) => return Ok(listing),
            Ok(Some(Err(error))) => error.to_string(),
            Ok(None) | Err(_) => "it is not responding".to_owned(),
        };
        Err(format!(
            "the volume is encrypted, and the key directory {} cannot be read: {cause}",
            self.dir.display()
        ))
    }

    async fn unwrap(&self, wrapped_key: String, passphrase: Passphrase) -> Result<DataKey, Error> {
        let unwrapped = exclusively(&self.derivation, move || {
            DataKey::unwrap(&wrapped_key, &passphrase)
        });
        unwrapped.await.unwrap_or(Err(Error::Crypto))
    }

    fn describe_failure(&self, name: &str, listing: &Listing) -> String {
        let dir = self.dir.display();
        let finding = match listing.candidates.len() {
            _ if listing.is_truncated => {
                format!("none of the first {MAX_CANDIDATES} files in {dir} is its key")
            }
            0 => format!("there is no key in {dir}"),
            1 => format!("the key in {dir} is wrong"),
            count => format!("all {count} keys in {dir} are wrong"),
        };
        let unusable = listing.unusable.as_ref().map(|problem| format!(" ({problem})"));
        format!(
            "the volume is encrypted, and {finding}{}; copy its key file to {} on this node",
            unusable.unwrap_or_default(),
            self.dir.join(name).display()
        )
    }
}

/// Runs `work` on a blocking thread, which keeps the permit even if the caller is cancelled. Returns `None` at
/// shutdown.
async fn exclusively<T: Send + 'static>(
    semaphore: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let permit = Arc::clone(semaphore).acquire_owned().await.ok()?;
    let thread = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    thread.await.ok()
}
