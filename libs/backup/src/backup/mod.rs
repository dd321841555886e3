//! The steps of a backup: choose a parent, update a copy of its manifest, and write the record.

mod alias;
mod attempt;
mod packer;
mod passes;
mod reader;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use self::alias::{Aliased, local_id};
use self::attempt::Attempt;
use crate::collect::{collect, delete_manifests};
use crate::data::Source;
use crate::error::{Error, ErrorKind, Result, best_effort, blocking, unless_damaged};
use crate::format::manifest::Manifest;
use crate::format::names::{ManifestName, Role};
use crate::format::{CHUNK_SIZE, records};
use crate::index;
use crate::record::{Description, Record};
use crate::store::Mode;
use crate::volume::{DAMAGE, Volume, list_records};

/// Number of parents that may turn out deleted or unreadable before a backup does without one.
const MAX_PARENTS: usize = 4;

/// Sizes and intervals that tests reduce.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tuning {
    /// A pack is uploaded when it reaches this size.
    pub(crate) pack_bytes: u32,
    pub(crate) checkpoint_interval: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            pack_bytes: 8 << 20,
            checkpoint_interval: Duration::from_secs(30),
        }
    }
}

pub(crate) async fn run(
    volume: Volume,
    description: &Description,
    source: Arc<dyn Source>,
    tuning: Tuning,
) -> Result<Record> {
    records::check_description(description)?;
    let source: Arc<dyn Source> = Arc::new(Aliased {
        source,
        description: description.clone(),
    });
    volume.progress().start(description.size_bytes);
    let (mut has_garbage, mut written) = (false, None);
    if volume.record(&description.backup).await?.is_none() {
        let mut attempt = start(&volume, description, &source, tuning).await?;
        let mut result = attempt.run().await;
        if let Err(error) = &result
            && error.kind() == ErrorKind::Damaged
        {
            tracing::warn!(%error, backup = %description.backup, "continuing the backup without its parent");
            volume.delete_manifest(attempt.name).await?;
            attempt = Attempt::new(
                &volume,
                &source,
                tuning,
                description.cluster_id,
                empty_manifest(description),
            );
            attempt.begin(None).await?;
            result = attempt.run().await;
            has_garbage = true;
        }
        // Another attempt that finishes first deletes this one's checkpoint.
        if let Err(error) = result {
            if !matches!(volume.record(&description.backup).await, Ok(Some(_))) {
                // A concurrent deletion has missed the packs that were uploaded after it.
                if matches!(volume.has_manifest(attempt.name).await, Ok(false)) {
                    best_effort(
                        "collect garbage",
                        collect(&volume, &description.backup.volume).await,
                    );
                }
                return Err(error);
            }
            has_garbage = true;
        } else {
            write_record(&volume, description, &attempt).await?;
            written = Some(attempt.name);
        }
    }
    conclude(&volume, description, written, has_garbage).await
}

fn empty_manifest(description: &Description) -> Manifest {
    Manifest {
        backup: description.backup.clone(),
        snapshot: description.snapshot_id,
        size: description.size_bytes,
        ..Manifest::default()
    }
}

/// Starts an attempt from the best parent that is readable.
async fn start(
    volume: &Volume,
    description: &Description,
    source: &Arc<dyn Source>,
    tuning: Tuning,
) -> Result<Attempt> {
    let mut rejected = Vec::new();
    while rejected.len() < MAX_PARENTS {
        let mut names: Vec<ManifestName> = volume
            .manifests()
            .await?
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        names.retain(|name| {
            !rejected.contains(name) && (!description.full || name.snapshot == description.snapshot_id)
        });
        let (own, shared) = (description.clone(), Arc::clone(source));
        let Some(name) = blocking(move || Ok(choose_parent(names, &own, &*shared))).await? else {
            break;
        };
        let parent = unless_damaged(volume.read_manifest(name).await)?.flatten();
        // A full backup resumes only an attempt that had no base either.
        if let Some(parent) = parent.filter(|parent| !description.full || parent.base.is_nil()) {
            let (own, shared) = (description.clone(), Arc::clone(source));
            let manifest = blocking(move || Ok(inherit(parent, name.role, &own, &*shared))).await?;
            let mut attempt = Attempt::new(volume, source, tuning, description.cluster_id, manifest);
            if attempt.begin(Some(name)).await? {
                return Ok(attempt);
            }
        }
        rejected.push(name);
    }
    let mut attempt = Attempt::new(
        volume,
        source,
        tuning,
        description.cluster_id,
        empty_manifest(description),
    );
    attempt.begin(None).await?;
    Ok(attempt)
}

fn choose_parent(
    mut names: Vec<ManifestName>,
    description: &Description,
    source: &dyn Source,
) -> Option<ManifestName> {
    let snapshot = description.snapshot_id;
    // Snapshot IDs come from a clock, so only those of this cluster tell which backup is the closest.
    names.sort_unstable_by_key(|name| Reverse((local_id(description, name.snapshot), *name)));
    let is_local = |name: &&ManifestName| {
        name.is_from(description.cluster_id) || local_id(description, name.snapshot) != name.snapshot
    };
    let resumed = names
        .iter()
        .find(|name| name.snapshot == snapshot && name.role != Role::Hold);
    let mut complete = names.iter().filter(|name| name.role == Role::Complete);
    let newest = complete
        .clone()
        .find(is_local)
        .or_else(|| complete.clone().next());
    resumed
        .or_else(|| complete.find(|name| source.has_base(name.snapshot)))
        .or(newest)
        // A first backup that failed still saves the upload of the chunks that have not changed since.
        .or_else(|| names.iter().find(|name| name.role != Role::Hold))
        .copied()
}

/// Turns the manifest of a parent into the first checkpoint.
fn inherit(parent: Manifest, role: Role, description: &Description, source: &dyn Source) -> Manifest {
    let mut manifest = Manifest {
        compaction_cursor: parent.compaction_cursor,
        packs: parent.packs,
        pages: parent.pages,
        ..empty_manifest(description)
    };
    if parent.snapshot != manifest.snapshot && role != Role::Complete {
        // The checkpoint does not hold all of its snapshot, so that snapshot is no base.
        return manifest;
    }
    if parent.snapshot != manifest.snapshot {
        manifest.base = parent.snapshot;
        manifest.base_end = if parent.size == manifest.size {
            parent.size
        } else {
            // A partial last chunk changes its length with the volume.
            parent.size.min(manifest.size) / CHUNK_SIZE * CHUNK_SIZE
        };
    } else if parent.size == manifest.size && description.backup.volume != records::CATALOGUE {
        // The catalogue is excluded because each attempt may back up a new copy of it.
        (manifest.cursor, manifest.base, manifest.base_end) = (parent.cursor, parent.base, parent.base_end);
    }
    if manifest.base_end > 0 && !source.has_base(manifest.base) {
        manifest.base_end = 0;
    }
    manifest
}

async fn write_record(volume: &Volume, description: &Description, attempt: &Attempt) -> Result<()> {
    // The index comes first, so that it names every complete backup. It also learns what release 0.2.0 wrote.
    let listed = list_records(&volume.store, &description.backup.volume).await?;
    let mut keys: Vec<String> = listed
        .iter()
        .chain([&description.backup])
        .map(records::key)
        .collect();
    keys.extend(attempt.damaged.iter().map(|pack| volume.key(DAMAGE, pack)));
    index::update(&volume.store, volume.id, keys, Vec::new()).await?;
    let record = Record {
        description: Description {
            full: false,
            alias: None,
            ..description.clone()
        },
        manifest: attempt.name.to_string(),
        finished: format!("{:.0}", jiff::Timestamp::now()),
        data_bytes: attempt.manifest.data_bytes(),
        read_bytes: attempt.read_bytes,
        uploaded_bytes: volume.uploaded.load(Relaxed),
    };
    let stored = records::encode(&volume.keys, &record)?;
    match volume
        .store
        .put(
            &records::key(&description.backup),
            vec![stored.into()],
            Mode::Create,
        )
        .await
    {
        // The existing record may be this one, if the request was repeated.
        Err(error) if error.kind() == ErrorKind::Exists => Ok(()),
        other => other,
    }
}

/// Returns the record that has the backup's name, and removes what other attempts left behind. `written` is the
/// manifest for which this run has tried to write a record.
async fn conclude(
    volume: &Volume,
    description: &Description,
    written: Option<ManifestName>,
    mut has_garbage: bool,
) -> Result<Record> {
    let backup = &description.backup;
    let deleted = || Error::unavailable(format!("backup {backup} was deleted while it was being made"));
    // Listing first ensures that no manifest of a later record is deleted.
    let listed = volume.manifests().await?;
    let record = volume.record(backup).await?.ok_or_else(deleted)?;
    let name = records::manifest_of(&record)?;
    let is_same = record.description.snapshot_id == description.snapshot_id;
    if is_same && record.description.volume_id == volume.id && !volume.has_manifest(name).await? {
        // The manifest of an older record may only be out of reach.
        if written != Some(name) {
            return Err(
                Error::damaged(format!("backup {backup} exists, but its manifest is missing"))
                    .with_remedy("back up the volume under a new name"),
            );
        }
        volume.store.delete(&records::key(backup)).await?;
        return Err(deleted());
    }
    let tidy = async {
        let backups = [(backup.clone(), description.snapshot_id)];
        // A cluster runs the backups of a volume one at a time, so these checkpoints are from failed ones.
        for (other, _) in &listed {
            if written == Some(name)
                && matches!(other.role, Role::Checkpoint(_))
                && other.is_from(description.cluster_id)
                && other.snapshot < name.snapshot
            {
                volume.delete_manifest(*other).await?;
                has_garbage = true;
            }
        }
        let has_expired = listed
            .iter()
            .any(|(name, is_expired)| *is_expired && name.role != Role::Complete);
        if delete_manifests(volume, &listed, &backups, Some(name)).await? || has_garbage || has_expired {
            collect(volume, &backup.volume).await?;
        }
        Ok(())
    };
    best_effort("remove earlier attempts", tidy.await);
    if !is_same {
        let message = format!("backup {backup} exists already and holds another snapshot");
        return Err(Error::new(ErrorKind::Exists, message));
    }
    volume.progress().reach(description.size_bytes);
    Ok(record)
}
