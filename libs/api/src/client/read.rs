//! A method for each of the [reads](crate::reads).

use serde::de::DeserializeOwned;

use super::{Client, Error, EventStream};
use crate::calls::{BackupRef, Call};
use crate::objects::{Event, Page};
use crate::reads::{self, Filter};
use crate::{maintenance, objects};

/// Maximum number of pages read for one list. A full page from the server holds at least 100 objects.
const MAX_PAGES: usize = 100_000;

macro_rules! methods {
    ({ $($(#[$doc:meta])* $name:ident($($arg:ident: $ty:ty),*) -> $object:ty = $call:expr;)* }
     { $($(#[$list_doc:meta])* $list:ident($($list_arg:ident: $list_ty:ty),*) -> $item:ty = $list_call:expr;)* }) => {
        impl Client {
            $($(#[$doc])* pub async fn $name(&self, $($arg: $ty),*) -> Result<$object, Error> {
                self.send(reads::$name($($arg),*)).await
            })*
            $($(#[$list_doc])* pub async fn $list(&self, $($list_arg: $list_ty),*) -> Result<Vec<$item>, Error> {
                self.list(reads::$list($($list_arg),*)).await
            })*
        }
    };
}
reads::table!(methods);

impl Client {
    /// Reads an object that may not exist.
    pub async fn find<R>(&self, read: Call<R>) -> Result<Option<R>, Error> {
        match self.send(read).await {
            Err(Error::NotFound { .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Reads every page of a list.
    pub async fn list<T: DeserializeOwned>(&self, list: Call<Page<T>>) -> Result<Vec<T>, Error> {
        self.list_after(list, "").await
    }

    async fn list_after<T: DeserializeOwned>(
        &self,
        list: Call<Page<T>>,
        after: &str,
    ) -> Result<Vec<T>, Error> {
        let items = list
            .collect(after, usize::MAX, MAX_PAGES, |page| self.send(page))
            .await?;
        items.ok_or(Error::Endless { path: list.path })
    }

    /// The metrics of the first controller that responds, in the Prometheus text format.
    pub async fn controller_metrics(&self) -> Result<String, Error> {
        self.get_text("/metrics").await
    }

    /// The metrics of the caller's volumes, in the Prometheus text format.
    pub async fn volume_metrics(&self) -> Result<String, Error> {
        self.get_text("/api/v1/metrics").await
    }

    /// Events with a sequence number above `after`, oldest first. 0 starts at the oldest retained event.
    pub async fn events(&self, after: u64) -> Result<Vec<Event>, Error> {
        self.list_after(reads::event_log(), &after.to_string()).await
    }

    /// Streams events with a sequence number above `after`. Fails over to another controller when the
    /// connection is lost.
    pub fn follow_events(&self, after: u64) -> EventStream {
        EventStream::new(self.clone(), after)
    }
}
