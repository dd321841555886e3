//! Calls to the native API on behalf of one LINSTOR client, and its records in annotations.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use stor_api::calls::{self, Call};
use stor_api::objects::Annotation;
use stor_api::reads;
use stor_client::goal::{GoalState, Poller, Unmet};
use stor_client::transport::Transport;
use stor_rest::in_process::{self as native, Api};

use crate::reply::{Code, Error, Result};

/// Maximum attempts to change something that others change at the same time.
pub(crate) const MAX_ATTEMPTS: usize = 32;
/// How long a change of a record is repeated while others change it.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// What LINSTOR knows about an object and Stor has no field for. It is the value of the object's annotation.
///
/// Records are stored, so their fields must stay readable. Any client of the native API can write them, so they
/// are not trusted.
pub(crate) trait Record: Clone + Default + PartialEq + Serialize + DeserializeOwned {
    /// The kind of the annotation.
    const KIND: &'static str;

    /// Whether the record stays when its object is deleted.
    fn outlives_object(&self) -> bool {
        false
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Stored<T> {
    pub(crate) record: T,
    revision: u64,
}

impl<T: Record> From<Annotation> for Stored<T> {
    fn from(annotation: Annotation) -> Self {
        Self {
            record: serde_json::from_value(annotation.value).unwrap_or_default(),
            revision: annotation.revision,
        }
    }
}

pub(crate) struct Client {
    pub(crate) api: Api,
}

impl Transport for Client {
    type Error = Error;

    async fn find<T: Send>(&self, read: Call<T>) -> Result<Option<T>> {
        match self.api.send(read).await {
            Err(problem) if problem.code() == "not-found" => Ok(None),
            result => Ok(Some(result?)),
        }
    }
}

impl Client {
    /// Verifies the caller, before anything else is done for it.
    pub(crate) async fn authenticate(api: Api) -> Result<Self> {
        api.send(reads::identity()).await?;
        Ok(Self { api })
    }

    /// Reads all records of a kind, by name.
    pub(crate) async fn records<T: Record>(&self) -> Result<BTreeMap<String, T>> {
        let annotations = self.api.list(reads::annotations(T::KIND)).await?;
        let entry = |annotation: Annotation| (annotation.name.clone(), Stored::from(annotation).record);
        Ok(annotations.into_iter().map(entry).collect())
    }

    pub(crate) async fn record<T: Record>(&self, name: &str) -> Result<Option<T>> {
        Ok(self.stored(name).await?.map(|stored| stored.record))
    }

    async fn stored<T: Record>(&self, name: &str) -> Result<Option<Stored<T>>> {
        let annotation = self.find(reads::annotation(T::KIND, name)).await?;
        Ok(annotation.map(Stored::from))
    }

    /// Stores a new record. Returns false if the name is taken.
    pub(crate) async fn create_record<T: Record>(&self, name: &str, record: &T) -> Result<bool> {
        match self.write(name, record, 0).await {
            Err(problem) if matches!(problem.code(), "changed" | "exists") => Ok(false),
            result => Ok(result.map(|()| true)?),
        }
    }

    /// Changes a record, or the default one if there is none. `change` runs again after a concurrent change.
    pub(crate) async fn update<T: Record>(
        &self,
        name: &str,
        change: impl Fn(&mut T) -> Result<()>,
    ) -> Result<T> {
        let mut has_existed = false;
        let mut poller = Poller::new(UPDATE_TIMEOUT);
        loop {
            let stored = self.stored::<T>(name).await?;
            if has_existed && stored.is_none() {
                return Err(Error::new(
                    Code::Failed,
                    format!("{name} was deleted during the request"),
                ));
            }
            has_existed = stored.is_some();
            let (old, revision) = stored.map_or_else(Default::default, |one| (one.record, one.revision));
            let mut new = old.clone();
            change(&mut new)?;
            if new == old {
                return Ok(new);
            }
            match self.write(name, &new, revision).await {
                Err(problem) if problem.code() == "changed" && poller.pause().await => {}
                result => return Ok(result.map(|()| new)?),
            }
        }
    }

    /// Like [`Self::update`], for a change that cannot fail.
    pub(crate) async fn edit<T: Record>(&self, name: &str, change: impl Fn(&mut T)) -> Result<T> {
        let infallible = |record: &mut T| {
            change(record);
            Ok(())
        };
        self.update(name, infallible).await
    }

    pub(crate) async fn delete_record<T: Record>(&self, name: &str) -> Result<()> {
        self.delete(calls::delete_annotation(T::KIND, name)).await
    }

    async fn write<T: Record>(&self, name: &str, record: &T, revision: u64) -> native::Result<()> {
        let keep = record.outlives_object();
        self.api
            .send(calls::set_annotation(T::KIND, name, record, keep, revision))
            .await
    }
}

/// The error for a wait that has ended without its goal. `what` names the operation.
pub(crate) fn unmet(what: &str, unmet: Unmet) -> Error {
    match unmet {
        Unmet::TimedOut(status) => Error::new(Code::Busy, format!("{what} did not finish in time"))
            .because(status)
            .remedy("it continues in the background; `storctl status` shows what it waits for"),
        Unmet::Failed(fault) => Error::new(Code::Failed, fault.title)
            .because(fault.detail)
            .remedy(fault.remedy),
    }
}

/// Takes the result of one poll, and returns `None` when it is time for the next.
pub(crate) async fn step<T>(poller: &mut Poller, what: &str, state: GoalState<T>) -> Result<Option<T>> {
    poller.step(state).await.map_err(|cause| unmet(what, cause))
}
