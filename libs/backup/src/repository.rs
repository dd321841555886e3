//! The operations on a repository.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::{Mutex, Semaphore};
use uuid::Uuid;

use crate::backup::{self, Tuning};
use crate::data::{Sink, Source, Target};
use crate::error::{Error, ErrorKind, Result, blocking};
use crate::format::header::{self, Header};
use crate::format::keys::Keys;
use crate::format::records;
use crate::history::{self, History, HistoryQuery};
use crate::progress::{Progress, Throttle};
use crate::record::{BackupName, Description, Entry, Listing, Query, Record};
use crate::restore::{Destination, InPlace, Overwrite};
use crate::settings::{Secret, Settings};
use crate::store::{Mode, Part, Patience, REPOSITORY_FILE, Store};
use crate::volume::{CONCURRENT_READS, Volume, list_records, read_record};
use crate::{collect, probe, restore};

const MAX_PAGE: usize = 1000;
const MAX_UNLOCKED: usize = 16;
const CONCURRENT_LISTINGS: usize = 16;

/// Limits concurrent key derivations, which take 32 MiB each.
static KEY_DERIVATIONS: Semaphore = Semaphore::const_new(2);
/// The keys of recently opened repositories, by a hash of the repository file and the passphrase. Every poll of a
/// mirror opens its repository, and would otherwise run Argon2.
static UNLOCKED: Mutex<Vec<(blake3::Hash, Keys)>> = Mutex::const_new(Vec::new());

/// An open repository. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Repository {
    pub(crate) store: Store,
    pub(crate) tuning: Tuning,
    id: Uuid,
    pub(crate) keys: Arc<Keys>,
    throttle: Arc<Throttle>,
}

async fn with_passphrase<T: Send + 'static>(
    settings: &Settings,
    work: impl FnOnce(Option<&Secret>) -> Result<T> + Send + 'static,
) -> Result<T> {
    let (passphrase, permit) = (settings.passphrase.clone(), KEY_DERIVATIONS.acquire().await);
    blocking(move || {
        let _permit = permit;
        work(passphrase.as_ref())
    })
    .await
}

/// Returns the repository file and its bytes, or `None` if it does not exist.
async fn read_header(store: &Store, settings: &Settings) -> Result<Option<(Header, Bytes)>> {
    let Some(stored) = store
        .get(REPOSITORY_FILE, Part::AtMost(header::MAX_BYTES))
        .await?
    else {
        return Ok(None);
    };
    let header = Header::decode(&stored)?;
    if let Some(expected) = settings.repository_id.filter(|id| *id != header.id) {
        let message = format!(
            "{} holds another repository: its ID is {}, not {expected}",
            settings.url, header.id
        );
        return Err(Error::new(ErrorKind::NoRepository, message).with_remedy(
            "mount the same share on all storage nodes; if you replaced the repository, delete the remote and \
             create it again",
        ));
    }
    Ok(Some((header, stored)))
}

/// Returns the ID and the keys, or `None` if the repository file does not exist.
async fn unlock(store: &Store, settings: &Settings) -> Result<Option<(Uuid, Keys)>> {
    let Some((header, stored)) = read_header(store, settings).await? else {
        return Ok(None);
    };
    let id = header.id;
    let Some(Secret(passphrase)) = &settings.passphrase else {
        return Ok(Some((id, header.unlock(None)?)));
    };
    let tag = blake3::keyed_hash(blake3::hash(&stored).as_bytes(), passphrase.as_bytes());
    if let Some((_, keys)) = UNLOCKED.lock().await.iter().find(|(known, _)| *known == tag) {
        return Ok(Some((id, keys.clone())));
    }
    let keys = with_passphrase(settings, move |passphrase| header.unlock(passphrase)).await?;
    let mut unlocked = UNLOCKED.lock().await;
    unlocked.retain(|(known, _)| *known != tag);
    unlocked.insert(0, (tag, keys.clone()));
    unlocked.truncate(MAX_UNLOCKED);
    Ok(Some((id, keys)))
}

async fn initialize(store: &Store, settings: &Settings) -> Result<Option<(Uuid, Keys)>> {
    // A new repository file would give existing backups the wrong key.
    let has_backups = match store.any_object(records::DIRECTORY).await {
        Err(error) if error.kind() == ErrorKind::NoRepository => false,
        other => other?.is_some(),
    };
    if has_backups {
        return unlock(store, settings).await?.map(Some).ok_or_else(|| {
            let message = format!("{} has backups, but no {REPOSITORY_FILE}", settings.url);
            Error::new(ErrorKind::NoRepository, message)
                .with_remedy("restore the file from a copy, or use an empty location")
        });
    }
    let id = Uuid::new_v4();
    let (file, keys) = with_passphrase(settings, move |passphrase| Header::generate(id, passphrase)).await?;
    match store.put(REPOSITORY_FILE, vec![file.into()], Mode::Create).await {
        Err(error) if error.kind() == ErrorKind::Exists => unlock(store, settings).await,
        other => other.map(|()| Some((id, keys))),
    }
}

impl Repository {
    /// Opens a repository, or initializes an empty location. For a file URL it creates the last directory,
    /// but not its parents. An existing repository needs no write permission.
    pub async fn create(settings: &Settings, patience: Patience) -> Result<Self> {
        patience.limit(Self::connect(settings, patience, true)).await
    }

    /// Opens an existing repository.
    pub async fn open(settings: &Settings, patience: Patience) -> Result<Self> {
        patience.limit(Self::connect(settings, patience, false)).await
    }

    /// Wraps the master key with the passphrase `new`, unless that opens it already, and opens the repository with it. No
    /// other object changes.
    pub async fn change_passphrase(settings: &Settings, new: Secret, patience: Patience) -> Result<Self> {
        let changed = Settings {
            passphrase: Some(new.clone()),
            ..settings.clone()
        }
        .normalize()?;
        let store = Store::connect(&changed, patience).await?;
        if let Some((header, _)) = read_header(&store, &changed).await?
            && let Some(file) = with_passphrase(settings, move |old| header.rewrap(old, &new)).await?
        {
            store
                .put(REPOSITORY_FILE, vec![file.into()], Mode::Overwrite)
                .await?;
        }
        Self::open(&changed, patience).await
    }

    async fn connect(settings: &Settings, patience: Patience, may_initialize: bool) -> Result<Self> {
        let settings = settings.clone().normalize()?;
        let store = Store::connect(&settings, patience).await?;
        let mut keys = unlock(&store, &settings).await?;
        if keys.is_none() && may_initialize {
            keys = initialize(&store, &settings).await?;
        }
        let (id, keys) = keys.ok_or_else(|| {
            let message = format!(
                "{} is not a backup repository: {REPOSITORY_FILE} is missing",
                settings.url
            );
            Error::new(ErrorKind::NoRepository, message)
        })?;
        Ok(Self {
            store,
            tuning: Tuning::default(),
            id,
            keys: Arc::new(keys),
            throttle: Arc::default(),
        })
    }

    /// Returns the ID of the repository. It is nil if release 0.2.0 initialized it.
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// Tests the requests that a restore makes. Returns the error that a backup would get, because the target
    /// refuses to write or to delete.
    pub async fn probe(&self) -> Result<Option<Error>> {
        Box::pin(probe::run(&self.store)).await
    }

    /// Applies a bandwidth limit to uploads and downloads.
    #[must_use]
    pub fn throttled(self, throttle: Arc<Throttle>) -> Self {
        Self { throttle, ..self }
    }

    pub(crate) fn volume(&self, id: Uuid, progress: &Arc<Progress>) -> Volume {
        Volume {
            id,
            store: Store {
                progress: Arc::clone(progress),
                ..self.store.clone()
            },
            keys: Arc::clone(&self.keys),
            throttle: Arc::clone(&self.throttle),
            uploaded: Arc::default(),
        }
    }

    /// Returns one page of backups. It reads only the records of that page.
    pub async fn list(&self, query: &Query) -> Result<Listing> {
        let listing = async {
            let limit = query.limit.clamp(1, MAX_PAGE);
            let mut names = self.find(query, limit + 1).await?;
            let has_more = names.len() > limit;
            names.truncate(limit);
            let next = names.last().filter(|_| has_more).map(records::relative_key);
            let reads = stream::iter(names).map(|backup| self.entry(backup));
            let entries: Vec<Option<Entry>> = reads.buffered(CONCURRENT_READS).try_collect().await?;
            let mut entries: Vec<Entry> = entries.into_iter().flatten().collect();
            self.find_pins(&mut entries).await?;
            Ok(Listing { entries, next })
        };
        self.store.patience.limit(listing).await
    }

    /// Returns at least the first `count` names that match the query, if there are that many.
    async fn find(&self, query: &Query, count: usize) -> Result<Vec<BackupName>> {
        if !query.after.is_empty() && records::parse_key(&query.after).is_none() {
            return Err(Error::invalid("the position in the listing is invalid")
                .with_remedy("pass the value that the previous page returned"));
        }
        let mut found = match &query.volume {
            Some(volume) => self.names_of_volume(volume, query).await?,
            None if query.name.is_none() && query.tenant.is_none() => {
                self.names_after(&query.after, count).await?
            }
            None => {
                self.store
                    .list_all(records::DIRECTORY, |object| records::parse_key(&object.name))
                    .await?
            }
        };
        found.retain(|backup| {
            query.name.as_ref().is_none_or(|name| *name == backup.name)
                && (query.tenant.is_none() || query.tenant == backup.tenant)
                && records::relative_key(backup) > query.after
        });
        found.sort_by_cached_key(records::relative_key);
        Ok(found)
    }

    /// Lists one volume. A backup that the query names is found even if the listing omits it.
    async fn names_of_volume(&self, volume: &str, query: &Query) -> Result<Vec<BackupName>> {
        records::check_volume(volume)?;
        let mut found = list_records(&self.store, volume).await?;
        let named = BackupName {
            volume: volume.to_owned(),
            name: query.name.clone().unwrap_or_default(),
            tenant: query.tenant.clone(),
        };
        if records::check_name(&named).is_ok()
            && !found.contains(&named)
            && self.store.exists(&records::key(&named)).await?
        {
            found.push(named);
        }
        Ok(found)
    }

    /// Lists whole volumes in the order of their keys, until it has `count` names after `after`. The order of a
    /// service is unknown, so one listing of all records would have to be read to its end for every page.
    async fn names_after(&self, after: &str, count: usize) -> Result<Vec<BackupName>> {
        let start = after.split_inclusive('/').next().unwrap_or_default();
        let mut volumes = self.store.directories(records::DIRECTORY).await?;
        volumes.retain(|volume| records::check_volume(volume).is_ok() && *format!("{volume}/") >= *start);
        volumes.sort_by_cached_key(|volume| format!("{volume}/"));
        volumes.dedup();
        let listings =
            stream::iter(volumes).map(|volume| async move { list_records(&self.store, &volume).await });
        let (mut listings, mut found) = (listings.buffered(CONCURRENT_LISTINGS), Vec::new());
        while found.len() < count
            && let Some(names) = listings.try_next().await?
        {
            found.extend(
                names
                    .into_iter()
                    .filter(|backup| *records::relative_key(backup) > *after),
            );
        }
        Ok(found)
    }

    /// Returns `None` if the backup was deleted after it was listed.
    async fn entry(&self, backup: BackupName) -> Result<Option<Entry>> {
        let record = match read_record(&self.store, &self.keys, &backup).await {
            // An outage says nothing about the record, and a caller might delete one that is "unreadable".
            Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
            other => other.map_err(|error| error.to_string()).transpose(),
        };
        Ok(record.map(|record| Entry {
            backup,
            record,
            is_pinned: false,
        }))
    }

    /// Returns the newest backups of a volume. It reads no record if nothing has changed.
    pub async fn history(&self, query: &HistoryQuery) -> Result<History> {
        let volume = self.volume(query.volume_id, &Arc::default());
        self.store
            .patience
            .limit(Box::pin(history::poll(&volume, query)))
            .await
    }

    /// Returns the record of a backup.
    pub async fn record(&self, backup: &BackupName) -> Result<Record> {
        records::check_name(backup)?;
        read_record(&self.store, &self.keys, backup)
            .await?
            .ok_or_else(|| restore::not_found(backup))
    }

    /// Backs up a snapshot, or resumes its interrupted backup. If the backup exists, this returns its record,
    /// or fails with [`ErrorKind::Exists`] if it holds another snapshot.
    pub async fn backup(
        &self,
        description: &Description,
        source: Arc<dyn Source>,
        progress: &Arc<Progress>,
    ) -> Result<Record> {
        let volume = self.volume(description.volume_id, progress);
        Box::pin(backup::run(volume, description, source, self.tuning)).await
    }

    /// Writes the data of a backup to `sink`, which the caller flushes. All attempts of one restore pass the
    /// same `reader`, so that they can continue even if the backup is deleted.
    pub async fn restore(
        &self,
        record: &Record,
        reader: Uuid,
        sink: Arc<dyn Sink>,
        progress: &Arc<Progress>,
    ) -> Result<()> {
        let volume = self.volume(record.description.volume_id, progress);
        Box::pin(restore::read(volume, record, reader, Destination::New(sink)))
            .await
            .map(drop)
    }

    /// Opens a backup for random access, and holds it until [`Self::release`]. `reader` is as for [`Self::restore`].
    pub async fn open_backup(
        &self,
        record: &Record,
        reader: Uuid,
        progress: &Arc<Progress>,
    ) -> Result<restore::Reader> {
        Box::pin(restore::Reader::open(
            self.volume(record.description.volume_id, progress),
            record,
            reader,
        ))
        .await
    }

    /// Removes the hold of [`Self::open_backup`]. One that stays expires.
    pub async fn release(&self, record: &Record, reader: Uuid) -> Result<()> {
        let volume = self.volume(record.description.volume_id, &Arc::default());
        Box::pin(restore::release(
            &volume,
            record,
            restore::hold_of(record, reader)?,
        ))
        .await;
        Ok(())
    }

    /// Like [`Self::restore`], but leaves out what is damaged, and returns those byte ranges.
    pub async fn salvage(
        &self,
        record: &Record,
        sink: Arc<dyn Sink>,
        progress: &Arc<Progress>,
    ) -> Result<Vec<Range<u64>>> {
        let volume = self.volume(record.description.volume_id, progress);
        Box::pin(restore::read(
            volume,
            record,
            Uuid::new_v4(),
            Destination::Salvage(sink),
        ))
        .await
    }

    /// Makes all of `target` equal to a backup, and downloads only the chunks that differ. The caller flushes
    /// the target. `reader` is as for [`Self::restore`]. After a failure, the target holds a mix of both contents.
    pub async fn overwrite(
        &self,
        task: &Overwrite,
        reader: Uuid,
        target: Arc<dyn Target>,
        progress: &Arc<Progress>,
    ) -> Result<()> {
        let volume = self.volume(task.record.description.volume_id, progress);
        let destination = Destination::Existing(Arc::new(InPlace::new(&volume, task, target).await?));
        Box::pin(restore::read(volume, &task.record, reader, destination))
            .await
            .map(drop)
    }

    /// Downloads and checks all data of a backup. The next backup repairs the damage that this finds.
    pub async fn verify(&self, record: &Record, progress: &Arc<Progress>) -> Result<()> {
        let volume = self.volume(record.description.volume_id, progress);
        Box::pin(restore::read(
            volume,
            record,
            Uuid::new_v4(),
            Destination::Nowhere,
        ))
        .await
        .map(drop)
    }

    /// Deletes backups of one volume, finished or not, and then the data that nothing else needs. Each backup
    /// is given with its snapshot ID. A record of another snapshot is kept, and an unreadable one is deleted.
    pub async fn delete(
        &self,
        volume_id: Uuid,
        backups: &[(BackupName, Uuid)],
        progress: &Arc<Progress>,
    ) -> Result<()> {
        backups
            .iter()
            .try_for_each(|(backup, _)| records::check_name(backup))?;
        Box::pin(collect::delete(&self.volume(volume_id, progress), backups)).await
    }
}
