//! Object storage: the requests that a repository needs, each with a deadline.

mod directory;
mod s3;

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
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

impl Object {
    pub(crate) fn is_expired(&self) -> bool {
        self.modified.elapsed().is_ok_and(|age| age > EXPIRY)
    }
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

/// A storage service. Writes are atomic and durable, and later reads and listings see them.
pub(crate) trait Backend: Debug + Send + Sync {
    fn put<'a>(&'a self, key: &'a str, data: Vec<Bytes>, mode: Mode) -> BoxFuture<'a, Result<()>>;
    fn get<'a>(&'a self, key: &'a str, part: Part) -> BoxFuture<'a, Result<Option<Bytes>>>;
    fn exists<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool>>;
    /// Succeeds if the object does not exist.
    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>>;
    /// Returns the first `limit` objects below `directory` whose names sort after `after`.
    fn list<'a>(
        &'a self,
        directory: &'a str,
        after: &'a str,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<Object>>>;
    /// The number of objects that one listing request should ask for.
    fn page_size(&self) -> usize;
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
    async fn request<T>(&self, request: BoxFuture<'_, Result<T>>) -> Result<T> {
        let result = self.patience.limit(request).await;
        self.progress.tick();
        result
    }

    pub(crate) async fn put(&self, key: &str, data: Vec<Bytes>, mode: Mode) -> Result<()> {
        self.request(self.backend.put(key, data, mode)).await
    }

    pub(crate) async fn get(&self, key: &str, part: Part) -> Result<Option<Bytes>> {
        self.request(self.backend.get(key, part)).await
    }

    pub(crate) async fn exists(&self, key: &str) -> Result<bool> {
        self.request(self.backend.exists(key)).await
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        self.request(self.backend.delete(key)).await
    }

    pub(crate) async fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Vec<Object>> {
        self.request(self.backend.list(directory, after, limit)).await
    }

    /// Lists a whole directory, and returns the objects that `parse` accepts.
    pub(crate) async fn list_all<T>(
        &self,
        directory: &str,
        parse: impl Fn(&Object) -> Option<T>,
    ) -> Result<Vec<T>> {
        let page_size = self.backend.page_size();
        let (mut found, mut after) = (Vec::new(), String::new());
        for _ in 0..MAX_OBJECTS / page_size {
            let mut page = self.list(directory, &after, page_size).await?;
            found.extend(page.iter().filter_map(&parse));
            match page.pop() {
                Some(last) if page.len() + 1 == page_size => after = last.name,
                _ => return Ok(found),
            }
        }
        Err(Error::invalid(format!(
            "{directory} has more than {MAX_OBJECTS} objects"
        )))
    }
}
