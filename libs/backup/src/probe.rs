//! The test of a new remote: one request of each kind that restores and backups make.

use uuid::Uuid;

use crate::error::{Error, ErrorKind, Result};
use crate::format::{header, records};
use crate::store::{Mode, Part, REPOSITORY_FILE, Store};

const DIRECTORY: &str = "probes";

/// Fails if a restore would. Returns the error that a backup would get.
pub(crate) async fn run(store: &Store) -> Result<Option<Error>> {
    let unsuitable = |what| {
        Error::invalid(format!("the target {what}"))
            .with_remedy("turn off caches and proxies in front of it, or use another target")
    };
    let (whole, part, (), ()) = tokio::try_join!(
        store.get(REPOSITORY_FILE, Part::AtMost(header::MAX_BYTES)),
        store.get(REPOSITORY_FILE, Part::Range(3..11)),
        read_any(store, records::DIRECTORY),
        read_any(store, "volumes"),
    )?;
    if part.is_none() || part.as_deref() != whole.unwrap_or_default().get(3..11) {
        return Err(unsuitable("returns the wrong bytes for a range request"));
    }
    let name = Uuid::new_v4().to_string();
    let key = format!("{DIRECTORY}/{name}");
    if let Err(error) = store.put(&key, vec![name.clone().into()], Mode::Create).await
        // A request that was repeated finds its own object.
        && error.kind() != ErrorKind::Exists
    {
        return tolerate(error);
    }
    let seen = tokio::try_join!(
        store.get(&key, Part::AtMost(header::MAX_BYTES)),
        store.list_all(DIRECTORY, |object| (object.name == name).then_some(())),
    );
    let deleted = store.delete(&key).await;
    let (content, listed) = seen?;
    if content.as_deref() != Some(name.as_bytes()) || listed.is_empty() {
        return Err(unsuitable(
            "does not return or list an object that was just written",
        ));
    }
    deleted.map_or_else(tolerate, |()| Ok(None))
}

/// Permissions and storage classes can differ between directories.
async fn read_any(store: &Store, directory: &str) -> Result<()> {
    if let Some(name) = store.any_object(directory).await? {
        store
            .get(&format!("{directory}/{name}"), Part::Range(0..1))
            .await?;
    }
    Ok(())
}

/// A target that refuses changes still serves restores. An outage proves nothing.
fn tolerate(error: Error) -> Result<Option<Error>> {
    if error.kind() == ErrorKind::Unavailable {
        Err(error)
    } else {
        Ok(Some(error))
    }
}
