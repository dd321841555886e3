//! The space that the backups of each volume take in a repository. Volumes share no objects, so the sizes add up.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::{Result, unless_damaged};
use crate::format::records;
use crate::index;
use crate::record::Description;
use crate::repository::Repository;
use crate::volume::read_record;

/// Maximum number of volumes for one call of [`Repository::descriptions`]. Their records must fit in one message.
pub const MAX_DESCRIPTIONS: usize = 32;
/// A call starts no further request after this time.
const LISTING_PERIOD: Duration = Duration::from_secs(2);
const OBJECTS_PER_REQUEST: usize = 1000;
/// The records that are tried for one volume. The index may list deleted ones.
const MAX_RECORDS_TRIED: usize = 3;

/// A part of the sizes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Sizes {
    /// Bytes by volume ID. A volume may have more in the next part.
    pub bytes: BTreeMap<Uuid, u64>,
    /// The token for the next part.
    pub next: Option<String>,
}

impl Repository {
    /// Sums the objects that it can list within a few seconds.
    pub async fn sizes(&self, mut token: Option<String>) -> Result<Sizes> {
        let (start, mut sizes) = (Instant::now(), Sizes::default());
        loop {
            let listing = self.store.backend.list("volumes", token, OBJECTS_PER_REQUEST);
            let page = self.store.patience.limit(listing).await?;
            for object in page.objects {
                if let Some(Ok(volume)) = object.name.split('/').next().map(str::parse) {
                    let bytes = sizes.bytes.entry(volume).or_default();
                    *bytes = bytes.saturating_add(object.size);
                }
            }
            token = page.next;
            if token.is_none() || start.elapsed() > LISTING_PERIOD {
                return Ok(Sizes { next: token, ..sizes });
            }
        }
    }

    /// Returns the description of one backup of each volume that has a readable one.
    pub async fn descriptions(&self, volumes: &[Uuid]) -> Result<Vec<Description>> {
        let reads = volumes
            .iter()
            .take(MAX_DESCRIPTIONS)
            .map(|id| self.any_description(*id));
        Ok(try_join_all(reads).await?.into_iter().flatten().collect())
    }

    async fn any_description(&self, volume: Uuid) -> Result<Option<Description>> {
        let names = index::entries(&self.store, volume, records::DIRECTORY, records::parse_key).await?;
        for name in names.iter().rev().take(MAX_RECORDS_TRIED) {
            let record = unless_damaged(read_record(&self.store, &self.keys, name).await)?.flatten();
            if let Some(record) = record.filter(|record| record.description.volume_id == volume) {
                return Ok(Some(record.description));
            }
        }
        Ok(None)
    }
}
