//! Sparse volumes in memory, a repository in a directory, and a backend that injects faults.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tempfile::TempDir;
use tokio::sync::RwLock;
use uuid::Uuid;

use crate::error::{Error, Result};
use crate::format::{CHUNK_BYTES, CHUNK_SIZE, chunk_length};
use crate::store::{Backend, Mode, ObjectPage, Part};
use crate::{BackupName, Description, Patience, Record, Repository, Secret, Settings, Sink, Source};

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const VOLUME: Uuid = Uuid::from_u128(0xa);

/// The content of a volume. Each chunk is generated from a seed.
#[derive(Clone, Default, Debug)]
pub(crate) struct Image {
    pub(crate) size: u64,
    pub(crate) seeds: BTreeMap<u64, u64>,
}

/// A seed for a chunk of zeroes that is allocated.
pub(crate) const ZEROES: u64 = 0;
/// Seeds below this give text that compresses well.
pub(crate) const RANDOM: u64 = 1000;

impl Image {
    pub(crate) fn new(size: u64) -> Self {
        Self {
            size,
            seeds: BTreeMap::new(),
        }
    }

    /// Writes incompressible chunks that differ from all others with another `generation`.
    pub(crate) fn write(mut self, generation: u64, chunks: impl IntoIterator<Item = u64>) -> Self {
        for index in chunks {
            self.seeds
                .insert(index * CHUNK_SIZE, RANDOM + (generation << 32) + index);
        }
        self
    }

    pub(crate) fn chunk(&self, offset: u64) -> Vec<u8> {
        let mut data = vec![0; CHUNK_BYTES];
        match self.seeds.get(&offset).copied() {
            None | Some(ZEROES) => {}
            Some(seed @ ..RANDOM) => {
                data = format!("secret text {seed:04}")
                    .repeat(CHUNK_BYTES / 16)
                    .into_bytes();
            }
            Some(seed) => blake3::Hasher::new()
                .update(&seed.to_le_bytes())
                .finalize_xof()
                .fill(&mut data),
        }
        data.truncate(chunk_length(offset, self.size));
        data
    }
}

/// A snapshot, and the earlier snapshots that still exist beside it.
#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    pub(crate) number: u128,
    pub(crate) image: Image,
    pub(crate) bases: BTreeMap<Uuid, Image>,
}

impl Snapshot {
    pub(crate) fn first(image: Image) -> Self {
        Self {
            number: 1,
            image,
            bases: BTreeMap::new(),
        }
    }

    pub(crate) fn next(&self, change: impl FnOnce(Image) -> Image) -> Self {
        let mut next = self.clone();
        next.bases
            .insert(Uuid::from_u128(self.number), self.image.clone());
        next.number += 1;
        next.image = change(next.image);
        next
    }

    pub(crate) fn description(&self) -> Description {
        Description {
            backup: BackupName {
                volume: "db".to_owned(),
                name: format!("s{}", self.number),
                tenant: None,
            },
            volume_id: VOLUME,
            snapshot_id: Uuid::from_u128(self.number),
            size_bytes: self.image.size,
            ..Description::default()
        }
    }

    pub(crate) async fn back_up(&self, repository: &Repository) -> Result<Record> {
        repository
            .backup(&self.description(), Arc::new(self.clone()), &Arc::default())
            .await
    }

    pub(crate) async fn delete(&self, repository: &Repository) -> Result<()> {
        let backups = [(self.description().backup, Uuid::from_u128(self.number))];
        repository.delete(VOLUME, &backups, &Arc::default()).await
    }

    pub(crate) async fn verify(&self, repository: &Repository) -> Result<()> {
        let record = repository.record(&self.description().backup).await?;
        repository.verify(&record, &Arc::default()).await
    }

    pub(crate) async fn assert_restores(&self, repository: &Repository) {
        let record = repository.record(&self.description().backup).await.unwrap();
        let (disk, progress) = (Arc::new(Disk::default()), Arc::default());
        repository
            .restore(&record, Uuid::new_v4(), disk.sink(), &progress)
            .await
            .unwrap();
        assert_eq!(disk.assert_holds(&self.image), record.data_bytes);
        assert_eq!(
            (progress.done_bytes(), progress.total_bytes()),
            (record.data_bytes, record.data_bytes)
        );
    }
}

impl Source for Snapshot {
    fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let end = offset + len as u64;
        assert!(offset.is_multiple_of(CHUNK_SIZE) && end <= self.image.size);
        assert!(end.is_multiple_of(CHUNK_SIZE) || end == self.image.size);
        let chunks: Vec<_> = (offset..end)
            .step_by(CHUNK_BYTES)
            .map(|offset| self.image.chunk(offset))
            .collect();
        Ok(chunks.concat())
    }

    fn changes(&self, base: Option<Uuid>, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        assert!(range.end - range.start <= 1 << 30 && range.end <= self.image.size);
        let empty = BTreeMap::new();
        let (old, new) = (
            base.map_or(&empty, |base| &self.bases[&base].seeds),
            &self.image.seeds,
        );
        let offsets: BTreeSet<u64> = old
            .range(range.clone())
            .chain(new.range(range))
            .map(|(at, _)| *at)
            .collect();
        // One byte of each chunk is reported, as a small write would be.
        Ok(offsets
            .into_iter()
            .filter(|at| old.get(at) != new.get(at))
            .map(|at| at..at + 1)
            .collect())
    }

    fn has_base(&self, snapshot: Uuid) -> bool {
        self.bases.contains_key(&snapshot)
    }
}

#[derive(Default)]
pub(crate) struct Disk(Mutex<BTreeMap<u64, Vec<u8>>>);

impl Disk {
    pub(crate) fn sink(self: &Arc<Self>) -> Arc<dyn Sink> {
        Arc::<Self>::clone(self)
    }

    /// Returns the number of bytes that were written.
    pub(crate) fn assert_holds(&self, image: &Image) -> u64 {
        let chunks = self.0.lock().unwrap();
        let offsets = image.seeds.keys().copied();
        let expected: Vec<u64> = offsets
            .filter(|at| image.chunk(*at).iter().any(|byte| *byte != 0))
            .collect();
        assert_eq!(chunks.keys().copied().collect::<Vec<_>>(), expected);
        for (offset, data) in chunks.iter() {
            assert!(*data == image.chunk(*offset), "the chunk at {offset} differs");
        }
        chunks.values().map(|data| data.len() as u64).sum()
    }
}

impl Sink for Disk {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let chunks = (offset..)
            .step_by(CHUNK_BYTES)
            .zip(data.chunks(CHUNK_BYTES).map(<[u8]>::to_vec));
        self.0.lock().unwrap().extend(chunks);
        Ok(())
    }

    fn existing(&self, offset: u64, _len: usize) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().unwrap().get(&offset).cloned())
    }
}

/// A repository with small packs and a checkpoint at every opportunity.
pub(crate) struct Target {
    pub(crate) repository: Repository,
    pub(crate) root: PathBuf,
    _directory: TempDir,
}

/// Prefers memory, because the tests sync thousands of files.
pub(crate) fn scratch() -> TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

pub(crate) fn settings(root: &Path, passphrase: Option<&str>) -> Settings {
    Settings {
        url: format!("file://{}", root.display()),
        passphrase: passphrase.map(|text| Secret(text.to_owned())),
        ..Settings::default()
    }
}

pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = entries
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
        .collect();
    paths.sort();
    paths
}

pub(crate) fn flip_byte(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

pub(crate) fn make_old(path: &Path) {
    let time = SystemTime::now() - Duration::from_hours(25);
    fs::File::open(path).unwrap().set_modified(time).unwrap();
}

impl Target {
    pub(crate) async fn new(passphrase: Option<&str>) -> Self {
        let directory = scratch();
        let root = directory.path().join("repository");
        let mut repository = Repository::create(&settings(&root, passphrase), Patience::Background)
            .await
            .unwrap();
        repository.tuning.pack_bytes = 256 << 10;
        repository.tuning.checkpoint_interval = Duration::ZERO;
        Self {
            repository,
            root,
            _directory: directory,
        }
    }

    pub(crate) fn objects(&self, kind: &str) -> Vec<PathBuf> {
        files(&self.root.join(format!("volumes/{VOLUME}/{kind}")))
    }

    /// Returns the repository with listings that omit the keys that contain one of `texts`.
    pub(crate) fn omitting(&self, texts: &[&str]) -> Repository {
        let (repository, hooked) = self.failing_from(usize::MAX);
        hooked
            .unlisted
            .lock()
            .unwrap()
            .extend(texts.iter().map(|text| (*text).to_owned()));
        repository
    }

    pub(crate) fn assert_empty(&self) {
        assert_eq!(files(&self.root), [self.root.join("stor-repository.json")]);
    }

    /// Returns the repository with a hook that runs before each request, and gets its number and description.
    pub(crate) fn hooked(
        &self,
        hook: impl Fn(usize, String) -> BoxFuture<'static, Result<()>> + Send + Sync + 'static,
    ) -> (Repository, Arc<Hooked>) {
        let mut repository = self.repository.clone();
        let hooked = Arc::new(Hooked {
            inner: repository.store.backend,
            hook: Box::new(hook),
            requests: AtomicUsize::new(0),
            downloaded: AtomicU64::new(0),
            writing: Arc::default(),
            unlisted: Mutex::default(),
        });
        repository.store.backend = Arc::<Hooked>::clone(&hooked);
        (repository, hooked)
    }

    /// Returns the repository with an outage that begins at a request.
    pub(crate) fn failing_from(&self, request: usize) -> (Repository, Arc<Hooked>) {
        self.hooked(move |number, _| {
            Box::pin(async move {
                if number < request {
                    Ok(())
                } else {
                    Err(Error::unavailable("outage"))
                }
            })
        })
    }
}

pub(crate) struct Hooked {
    inner: Arc<dyn Backend>,
    hook: Box<dyn Fn(usize, String) -> BoxFuture<'static, Result<()>> + Send + Sync>,
    pub(crate) requests: AtomicUsize,
    pub(crate) downloaded: AtomicU64,
    writing: Arc<RwLock<()>>,
    /// Listings omit the keys that contain one of these texts.
    pub(crate) unlisted: Mutex<Vec<String>>,
}

impl std::fmt::Debug for Hooked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

impl Hooked {
    async fn before(&self, action: &str, key: &str) -> Result<()> {
        (self.hook)(self.requests.fetch_add(1, Relaxed), format!("{action} {key}")).await
    }

    /// Waits for the writes that a failed operation left running.
    pub(crate) async fn settle(&self) {
        drop(self.writing.write().await);
    }
}

impl Backend for Hooked {
    fn put<'a>(&'a self, key: &'a str, data: Vec<Bytes>, mode: Mode) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.before("put", key).await?;
            let (inner, key) = (Arc::clone(&self.inner), key.to_owned());
            let guard = Arc::clone(&self.writing).read_owned().await;
            let write = tokio::spawn(async move {
                let _guard = guard;
                inner.put(&key, data, mode).await
            });
            write.await.unwrap()
        })
    }

    fn get<'a>(&'a self, key: &'a str, part: Part) -> BoxFuture<'a, Result<Option<Bytes>>> {
        Box::pin(async move {
            self.before("get", key).await?;
            let data = self.inner.get(key, part).await?;
            self.downloaded
                .fetch_add(data.as_ref().map_or(0, Bytes::len) as u64, Relaxed);
            Ok(data)
        })
    }

    fn exists<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            self.before("head", key).await?;
            self.inner.exists(key).await
        })
    }

    fn creates_exclusively<'a>(&'a self, key: &'a str, data: Bytes) -> BoxFuture<'a, Result<bool>> {
        self.inner.creates_exclusively(key, data)
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.before("delete", key).await?;
            self.inner.delete(key).await
        })
    }

    fn list<'a>(
        &'a self,
        directory: &'a str,
        token: Option<String>,
        limit: usize,
    ) -> BoxFuture<'a, Result<ObjectPage>> {
        Box::pin(async move {
            self.before("list", directory).await?;
            // Like a service that encrypts its keys, this one lists them in an order of its own.
            let position = |name: &str| blake3::hash(name.as_bytes()).to_string();
            let mut objects = self.inner.list(directory, None, usize::MAX).await?.objects;
            objects.retain(|object| Some(position(&object.name)) > token);
            objects.sort_by_cached_key(|object| position(&object.name));
            let next = objects.get(limit).map(|_| position(&objects[limit - 1].name));
            objects.truncate(limit);
            for text in self.unlisted.lock().unwrap().iter() {
                objects.retain(|object| !format!("{directory}/{}", object.name).contains(text));
            }
            Ok(ObjectPage { objects, next })
        })
    }

    fn directories<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move {
            self.before("list", directory).await?;
            self.inner.directories(directory).await
        })
    }

    /// Small, so that listings have several pages.
    fn page_size(&self) -> usize {
        7
    }
}
