//! Object storage: the requests that a repository needs, each with a deadline.

mod directory;
pub(crate) mod http;
pub(crate) mod s3;
mod tls;

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::error::{Error, Result, blocking};
use crate::location::Location;
use crate::progress::Progress;
use crate::settings::Settings;

/// Key of the object that marks a location as a repository.
pub(crate) const REPOSITORY_FILE: &str = "stor-repository.json";
/// Age at which the leftovers of an interrupted operation are removed. It far exceeds any plausible clock skew.
const EXPIRY: Duration = Duration::from_hours(24);
/// Maximum number of objects in one listing. The largest volume has half as many packs.
const MAX_OBJECTS: usize = 1 << 24;

/// How long to wait for an unresponsive target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Patience {
    /// A user is waiting. Opening, listing and every single request give up within 8 seconds.
    Interactive,
    /// A job is running. Requests are retried for a minute, and give up within 5 minutes.
    Background,
}

impl Patience {
    /// Applies the deadline for one request with its retries.
    pub(crate) async fn limit<T>(self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let seconds = match self {
            Self::Interactive => 7,
            Self::Background => 280,
        };
        let result = tokio::time::timeout(Duration::from_secs(seconds), request).await;
        result
            .map_err(|_| Error::unavailable(format!("the target did not respond within {seconds} seconds")))?
    }
}

/// An entry of a listing.
#[derive(Clone, Debug)]
pub(crate) struct Object {
    /// The key, relative to the listed directory.
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) modified: SystemTime,
}

/// The size and the modification time of an object. They change when it is replaced.
pub(crate) type Stamp = (u64, SystemTime);

impl Object {
    pub(crate) fn stamp(&self) -> Stamp {
        (self.size, self.modified)
    }

    pub(crate) fn is_expired(&self) -> bool {
        self.modified.elapsed().is_ok_and(|age| age > EXPIRY)
    }
}

/// The response to one listing request.
#[derive(Debug, Default)]
pub(crate) struct ObjectPage {
    /// In any order. A page may be short or empty without being the last.
    pub(crate) objects: Vec<Object>,
    /// The token that continues the listing.
    pub(crate) next: Option<String>,
}

/// The part of an object to read.
#[derive(Clone, Debug)]
pub(crate) enum Part {
    /// The whole object. One that is larger than this is damaged.
    AtMost(u64),
    /// A range. The result is shorter if the object ends early.
    Range(Range<u64>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    Overwrite,
    /// Fails with `Exists` if the object exists.
    Create,
}

/// A storage service. Writes are atomic and durable, and later reads see them. A listing may omit objects.
pub(crate) trait Backend: Debug + Send + Sync {
    fn put<'a>(&'a self, key: &'a str, data: Vec<Bytes>, mode: Mode) -> BoxFuture<'a, Result<()>>;
    fn get<'a>(&'a self, key: &'a str, part: Part) -> BoxFuture<'a, Result<Option<Bytes>>>;
    fn exists<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool>>;
    /// Succeeds if the object does not exist.
    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>>;
    /// Returns up to `limit` objects below `directory`. `token` is the `next` of the previous page.
    fn list<'a>(
        &'a self,
        directory: &'a str,
        token: Option<String>,
        limit: usize,
    ) -> BoxFuture<'a, Result<ObjectPage>>;
    /// Returns the names of the directories in `directory`, in any order.
    fn directories<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>>>;
    /// The number of objects that one listing request should ask for.
    fn page_size(&self) -> usize;
    /// Whether only one of several simultaneous writers can create an object. `key` must exist and hold `data`.
    fn creates_exclusively<'a>(&'a self, key: &'a str, data: Bytes) -> BoxFuture<'a, Result<bool>>;
}

fn too_large(key: &str, limit: u64) -> Error {
    Error::damaged(format!("the object {key} is larger than {limit} bytes"))
}

/// Returns the backend for normalized settings. It sends no request.
pub(crate) async fn connect(settings: &Settings, patience: Patience) -> Result<Arc<dyn Backend>> {
    Ok(match Location::parse(&settings.url)? {
        Location::Directory(path) => {
            Arc::new(directory::Directory::new(format!("/{}", path.join("/")).into()))
        }
        Location::S3 { bucket, prefix } => {
            let settings = settings.clone();
            // Loading the system's certificates reads files.
            Arc::new(blocking(move || s3::S3::new(&settings, bucket, &prefix, patience)).await?)
        }
    })
}

/// A backend whose requests have a deadline and count as activity.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) patience: Patience,
    pub(crate) progress: Arc<Progress>,
}

impl Store {
    pub(crate) async fn connect(settings: &Settings, patience: Patience) -> Result<Self> {
        let (backend, progress) = (connect(settings, patience).await?, Arc::default());
        Ok(Self {
            backend,
            patience,
            progress,
        })
    }

    async fn request<T>(&self, request: BoxFuture<'_, Result<T>>) -> Result<T> {
        let result = self.patience.limit(request).await;
        self.progress.tick();
        result
    }

    pub(crate) async fn put(&self, key: &str, data: Vec<Bytes>, mode: Mode) -> Result<()> {
        self.request(self.backend.put(key, data, mode)).await
    }

    pub(crate) async fn get(&self, key: &str, part: Part) -> Result<Option<Bytes>> {
        let data = self.request(self.backend.get(key, part)).await?;
        self.progress
            .downloaded
            .fetch_add(data.as_ref().map_or(0, Bytes::len) as u64, Relaxed);
        Ok(data)
    }

    pub(crate) async fn creates_exclusively(&self, key: &str, data: Bytes) -> Result<bool> {
        self.request(self.backend.creates_exclusively(key, data)).await
    }

    pub(crate) async fn exists(&self, key: &str) -> Result<bool> {
        self.request(self.backend.exists(key)).await
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        self.request(self.backend.delete(key)).await
    }

    pub(crate) async fn directories(&self, directory: &str) -> Result<Vec<String>> {
        self.request(self.backend.directories(directory)).await
    }

    /// Returns the name of any object below `directory`.
    pub(crate) async fn any_object(&self, directory: &str) -> Result<Option<String>> {
        Ok(self
            .list(directory, 1, |object| Some(object.name.clone()))
            .await?
            .pop())
    }

    /// Lists a whole directory, and returns the objects that `parse` accepts in ascending order.
    pub(crate) async fn list_all<T: Ord>(
        &self,
        directory: &str,
        parse: impl Fn(&Object) -> Option<T>,
    ) -> Result<Vec<T>> {
        let mut found = self.list(directory, usize::MAX, parse).await?;
        found.sort_unstable();
        found.dedup();
        Ok(found)
    }

    async fn list<T>(
        &self,
        directory: &str,
        wanted: usize,
        parse: impl Fn(&Object) -> Option<T>,
    ) -> Result<Vec<T>> {
        let page_size = self.backend.page_size();
        let (mut found, mut token) = (Vec::new(), None);
        for _ in 0..MAX_OBJECTS / page_size {
            let page = self
                .request(self.backend.list(directory, token, page_size.min(wanted)))
                .await?;
            found.extend(page.objects.iter().filter_map(&parse));
            token = page.next;
            if token.is_none() || found.len() >= wanted {
                return Ok(found);
            }
        }
        Err(Error::invalid(format!(
            "{directory} has more than {MAX_OBJECTS} objects"
        )))
    }
}
