//! The inventory of a volume: its records, and the packs that each backup needs, in one object.
//!
//! Records and manifests never change, so a job need not read those that an earlier job has put here. An entry counts only
//! while the listings show both objects with the same size and time. Each examination also reads a few of them again, in
//! turn, which finds damage that a listing does not show. The inventory may be absent, and nothing needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::{Result, blocking, unless_damaged};
use crate::format::manifest::Manifest;
use crate::format::names::{ManifestName, PackId};
use crate::format::records;
use crate::record::{BackupName, Record};
use crate::store::{Mode, Part, Stamp};
use crate::volume::Volume;

/// An examination reads this many backups again, and the newest. A volume with no more than those has no inventory.
const RECHECKED: usize = 3;
/// Limits the JSON, which has about 30 bytes for each pack. A volume with more has no inventory.
const MAX_BYTES: u64 = 256 << 20;

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    record: Record,
    /// The stamps of the record and of its manifest.
    stamps: (Stamp, Stamp),
    /// The examination that has last read them.
    checked: u64,
}

/// The size of a pack, and the numbers of the entries that need it, as inclusive ranges. Consecutive backups need mostly
/// the same packs.
type Users = (u32, Vec<(u64, u64)>);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Stored {
    examinations: u64,
    last_number: u64,
    entries: BTreeMap<u64, Entry>,
    /// By attempt and number.
    packs: BTreeMap<Uuid, BTreeMap<u32, Users>>,
}

/// What one operation knows about the backups of a volume without reading them.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    stored: Stored,
    exists: bool,
    listed_records: BTreeMap<BackupName, Stamp>,
    listed_manifests: BTreeMap<ManifestName, Stamp>,
    /// The numbers of the entries, and those that are not used until they have been read again.
    numbers: BTreeMap<BackupName, u64>,
    due: BTreeSet<u64>,
}

fn key(volume: &Volume) -> String {
    format!("volumes/{}/inventory", volume.id)
}

impl Stored {
    fn encode(&self) -> Option<Vec<u8>> {
        let json = serde_json::to_vec(self)
            .ok()
            .filter(|json| json.len() as u64 <= MAX_BYTES)?;
        let mut bytes = zstd::encode_all(json.as_slice(), 1).ok()?;
        bytes.extend(blake3::hash(&bytes).as_bytes());
        Some(bytes)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, _) = bytes
            .split_last_chunk::<32>()
            .filter(|(body, hash)| blake3::hash(body) == **hash)?;
        let mut json = Vec::new();
        zstd::Decoder::new(body)
            .ok()?
            .take(MAX_BYTES)
            .read_to_end(&mut json)
            .ok()?;
        serde_json::from_slice(&json).ok()
    }

    fn packs(&self) -> impl Iterator<Item = (PackId, &Users)> {
        self.packs.iter().flat_map(|(&attempt, packs)| {
            packs
                .iter()
                .map(move |(&number, users)| (PackId { attempt, number }, users))
        })
    }
}

/// The entries in a range of numbers.
fn users_in(entries: &BTreeMap<u64, Entry>, (first, last): (u64, u64)) -> impl Iterator<Item = u64> {
    entries
        .range(first..)
        .map(|(number, _)| *number)
        .take_while(move |number| *number <= last)
}

impl Inventory {
    /// Reads the inventory, and keeps the entries that the listings confirm. One that is damaged is empty.
    pub(crate) async fn load(volume: &Volume, listed_records: BTreeMap<BackupName, Stamp>) -> Result<Self> {
        let (key, keys) = (key(volume), Arc::clone(&volume.keys));
        let found = unless_damaged(volume.store.get(&key, Part::AtMost(MAX_BYTES)).await)?;
        let exists = found != Some(None);
        let decode = move || Stored::decode(&keys.open(key.as_bytes(), found??.into())?);
        let mut stored = blocking(move || Ok(decode())).await?.unwrap_or_default();
        let mut inventory = Self {
            exists,
            listed_records,
            ..Self::default()
        };
        if exists || inventory.listed_records.len() > RECHECKED + 1 {
            inventory.listed_manifests = volume.stamped_manifests().await?;
        }
        stored.entries.retain(|_, entry| {
            entry.record.description.volume_id == volume.id
                && inventory.stamps(&entry.record) == Some(entry.stamps)
        });
        let numbers = stored.entries.iter();
        inventory.numbers = numbers
            .map(|(number, entry)| (entry.record.description.backup.clone(), *number))
            .collect();
        Ok(Self { stored, ..inventory })
    }

    fn stamps(&self, record: &Record) -> Option<(Stamp, Stamp)> {
        let manifest = self.listed_manifests.get(&records::manifest_of(record).ok()?)?;
        Some((*self.listed_records.get(&record.description.backup)?, *manifest))
    }

    /// Starts an examination, which must read these again: the backups that were read longest ago, the newest, and those
    /// of `snapshot`.
    pub(crate) fn recheck(&mut self, snapshot: Uuid) {
        self.stored.examinations += 1;
        let mut all: Vec<_> = self.stored.entries.iter().collect();
        self.due.extend(all.pop().map(|(number, _)| *number));
        all.sort_by_key(|(_, entry)| entry.checked);
        let due = all.iter().enumerate().filter(|(index, (_, entry))| {
            *index < RECHECKED || entry.record.description.snapshot_id == snapshot
        });
        self.due.extend(due.map(|(_, (number, _))| **number));
    }

    /// The number of a backup that need not be read.
    pub(crate) fn number(&self, backup: &BackupName) -> Option<u64> {
        self.numbers
            .get(backup)
            .copied()
            .filter(|number| !self.due.contains(number))
    }

    /// The record of a backup that need not be read.
    pub(crate) fn record(&self, backup: &BackupName) -> Option<Record> {
        Some(self.stored.entries.get(&self.number(backup)?)?.record.clone())
    }

    /// The manifests of all entries, with their backups.
    pub(crate) fn manifests(&self) -> BTreeMap<ManifestName, BackupName> {
        let records = self.stored.entries.values().map(|entry| &entry.record);
        records
            .filter_map(|record| {
                Some((
                    records::manifest_of(record).ok()?,
                    record.description.backup.clone(),
                ))
            })
            .collect()
    }

    /// The packs that any entry needs.
    pub(crate) fn needed_packs(&self) -> impl Iterator<Item = PackId> {
        let is_used = |range: &(u64, u64)| users_in(&self.stored.entries, *range).next().is_some();
        let needed = self
            .stored
            .packs()
            .filter(move |(_, (_, users))| users.iter().any(is_used));
        needed.map(|(pack, _)| pack)
    }

    /// The numbers of the entries that need a pack for which `is_suspect` holds. That gets the pack and its right size.
    pub(crate) fn users_of(&self, is_suspect: impl Fn(PackId, u64) -> bool) -> BTreeSet<u64> {
        let suspects = self
            .stored
            .packs()
            .filter(|(pack, (size, _))| is_suspect(*pack, (*size).into()));
        let ranges: BTreeSet<_> = suspects.flat_map(|(_, (_, users))| users).collect();
        ranges
            .into_iter()
            .flat_map(|range| users_in(&self.stored.entries, *range))
            .collect()
    }

    /// Notes a record and its manifest, which were just read.
    pub(crate) fn learn(&mut self, record: &Record, manifest: &Manifest) {
        let (Some(stamps), checked) = (self.stamps(record), self.stored.examinations) else {
            return;
        };
        let known = self.numbers.get(&record.description.backup);
        if let Some((number, entry)) =
            known.and_then(|number| Some((number, self.stored.entries.get_mut(number)?)))
        {
            if entry.record == *record {
                entry.checked = checked;
                self.due.remove(number);
            }
            return;
        }
        self.stored.last_number += 1;
        let (number, record) = (self.stored.last_number, record.clone());
        self.stored.entries.insert(
            number,
            Entry {
                record,
                stamps,
                checked,
            },
        );
        for (pack, used) in manifest.live_packs() {
            let of_attempt = self.stored.packs.entry(pack.attempt).or_default();
            let (_, users) = of_attempt.entry(pack.number).or_insert((used.size, Vec::new()));
            match users.last_mut() {
                Some((_, last)) if *last + 1 == number => *last = number,
                _ => users.push((number, number)),
            }
        }
    }

    /// Drops a backup whose manifest could not be read.
    pub(crate) fn forget(&mut self, backup: &BackupName) {
        self.due.extend(self.numbers.get(backup));
    }

    /// Stores the inventory, without the entries that could not be read again.
    pub(crate) async fn store(self, volume: &Volume) -> Result<()> {
        let (mut stored, due) = (self.stored, self.due);
        stored.entries.retain(|number, _| !due.contains(number));
        let (key, keys) = (key(volume), Arc::clone(&volume.keys));
        let context = key.clone();
        let encode = move || {
            stored.packs.retain(|_, packs| {
                packs.retain(|_, (_, users)| {
                    users.retain(|range| users_in(&stored.entries, *range).next().is_some());
                    !users.is_empty()
                });
                !packs.is_empty()
            });
            let bytes = (stored.entries.len() > RECHECKED + 1)
                .then(|| stored.encode())
                .flatten();
            bytes
                .map(|bytes| keys.seal(context.as_bytes(), bytes))
                .transpose()
        };
        match blocking(encode).await? {
            Some(bytes) => volume.store.put(&key, vec![bytes.into()], Mode::Overwrite).await,
            None if self.exists => volume.store.delete(&key).await,
            None => Ok(()),
        }
    }
}
