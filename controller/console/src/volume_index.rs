//! A short-lived summary of all volumes, for searching, sorting and paging.
//!
//! Reading 10,000 volumes from the API is too slow to do for each keystroke. A list that loads slowly is
//! therefore refreshed in the background, and pages are rendered from the previous one. A list that loads
//! quickly is always current.
//!
//! Guarantees: one list is kept for each token of a tenant, and one for the cluster's own roles, which all see the same
//! volumes. The API has authenticated the session before a list is returned.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use stor_api::objects::{ReplicaState, ScrubState, Volume};
use stor_api::reads::{self, Filter};
use stor_host::lock;

use crate::api::{self, Api};

/// A list that loads within this time is not cached.
const FAST_LOAD: Duration = Duration::from_millis(150);
/// A refresh starts when the list is this many load times old, which bounds the controller's CPU use.
const REFRESH_FACTOR: u32 = 4;
/// A list that is older is not shown; the request waits for a new one.
const MAX_AGE: Duration = Duration::from_mins(1);

/// What the list page needs of a volume.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) name: String,
    /// See [`Volume::state_name`].
    pub(crate) state: &'static str,
    pub(crate) size_bytes: u64,
    pub(crate) allocated_bytes: u64,
    /// The Kubernetes claim as `NAMESPACE/NAME`.
    pub(crate) claim: Option<String>,
    pub(crate) in_sync: usize,
    pub(crate) replicas: usize,
    pub(crate) attached: Vec<String>,
    pub(crate) class: String,
    pub(crate) tenant: String,
    pub(crate) created: String,
    /// The time of the data in the last good backup.
    pub(crate) last_backup: Option<jiff::Timestamp>,
    pub(crate) schedules: Vec<String>,
    pub(crate) is_standby: bool,
    pub(crate) is_protected: bool,
    /// The nodes with a replica or an attachment.
    pub(crate) nodes: Vec<String>,
    /// The name, id and properties, in lower case.
    pub(crate) search_text: String,
    /// The progress of the slowest resync, or of a scrub.
    pub(crate) work: Option<(&'static str, f64)>,
}

impl Summary {
    fn known_name(&self) -> &str {
        self.claim.as_ref().unwrap_or(&self.name)
    }
}

/// Whether `text`, which is in lower case, has every word of a search.
pub(crate) fn is_found(text: &str, search: &str) -> bool {
    search
        .split_whitespace()
        .all(|word| text.contains(&word.to_lowercase()))
}

impl From<Volume> for Summary {
    fn from(volume: Volume) -> Self {
        let (claim, state, allocated_bytes) = (volume.claim(), volume.state_name(), volume.allocated_bytes());
        let mut search_text = format!("{} {}", volume.label(), volume.id).to_lowercase();
        search_text.extend(
            volume
                .properties
                .iter()
                .map(|(key, value)| format!(" {key}={value}").to_lowercase()),
        );
        let attached: Vec<String> = volume.attachments.into_iter().map(|one| one.node).collect();
        let resync = volume
            .replicas
            .iter()
            .filter(|one| !one.in_sync)
            .filter_map(|one| one.resync_percent)
            .min_by(f64::total_cmp);
        let scrub = volume.scrub.filter(|scrub| scrub.state == ScrubState::Running);
        Self {
            name: volume.name,
            state,
            size_bytes: volume.size_bytes,
            allocated_bytes,
            claim,
            in_sync: volume
                .replicas
                .iter()
                .filter(|one| one.state == ReplicaState::InSync)
                .count(),
            replicas: volume.replicas.len(),
            nodes: volume
                .replicas
                .into_iter()
                .map(|one| one.node)
                .chain(attached.clone())
                .collect(),
            attached,
            class: volume.class.unwrap_or_default(),
            tenant: volume.tenant.unwrap_or_default(),
            created: volume.created,
            last_backup: volume.last_backup.and_then(|backup| backup.created.parse().ok()),
            schedules: volume.schedules,
            is_standby: volume.standby,
            is_protected: volume.protected,
            search_text,
            work: resync
                .map(|percent| ("Resync", percent))
                .or(scrub.map(|scrub| ("Scrub", scrub.percent))),
        }
    }
}

#[derive(Clone)]
struct Loaded {
    volumes: Arc<[Summary]>,
    at: Instant,
    took: Duration,
}

#[derive(Default)]
struct Slot {
    latest: Mutex<Option<Loaded>>,
    /// Held during a load, so that there is one at a time.
    loading: Arc<tokio::sync::Mutex<()>>,
}

impl Slot {
    fn latest(&self) -> Option<Loaded> {
        let latest = lock(&self.latest);
        latest.clone().filter(|loaded| loaded.at.elapsed() < MAX_AGE)
    }

    async fn load(&self, api: &Api) -> api::Result<Arc<[Summary]>> {
        let started = Instant::now();
        let volumes = api
            .list_first::<_, Summary>(reads::volumes(&Filter::default()), usize::MAX)
            .await
            .map(|mut volumes| {
                volumes.sort_by(|a, b| a.known_name().cmp(b.known_name()));
                Arc::<[Summary]>::from(volumes)
            });
        let loaded = volumes.as_ref().ok().map(|volumes| Loaded {
            volumes: Arc::clone(volumes),
            at: Instant::now(),
            took: started.elapsed(),
        });
        // After a failure the next request loads the list itself, and shows the error.
        *lock(&self.latest) = loaded;
        volumes
    }
}

/// The lists, by the hash of a tenant's token. A tenant's name would not do, because it can be reused.
#[derive(Default)]
pub(crate) struct VolumeIndex(Mutex<BTreeMap<Option<[u8; 32]>, Arc<Slot>>>);

impl VolumeIndex {
    /// The volumes that `api`'s token may see, sorted by claim and name. `tenant` is that of the token. With `must_reload`,
    /// the list includes all changes made before the call.
    pub(crate) async fn get(
        &self,
        api: &Api,
        tenant: Option<&String>,
        must_reload: bool,
    ) -> api::Result<Arc<[Summary]>> {
        let slot = {
            let mut slots = lock(&self.0);
            slots.retain(|_, slot| Arc::strong_count(slot) > 1 || slot.latest().is_some());
            Arc::clone(
                slots
                    .entry(tenant.map(|_| blake3::hash(api.token().as_bytes()).into()))
                    .or_default(),
            )
        };
        let cached = || {
            slot.latest()
                .filter(|loaded| loaded.took > FAST_LOAD && !must_reload)
        };
        let Some(loaded) = cached() else {
            let _loading = slot.loading.lock().await;
            return match cached() {
                Some(loaded) => Ok(loaded.volumes),
                None => slot.load(api).await,
            };
        };
        if loaded.at.elapsed() > loaded.took * REFRESH_FACTOR
            && let Ok(loading) = Arc::clone(&slot.loading).try_lock_owned()
        {
            let api = api.clone();
            tokio::spawn(async move { drop((slot.load(&api).await, loading)) });
        }
        Ok(loaded.volumes)
    }
}
