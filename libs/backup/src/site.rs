//! What clusters tell each other through a repository, apart from their backups.
//!
//! Each cluster writes only its own *site file*, so no update is lost. A *claim* is an object that only one cluster
//! can create. It decides which of them continues from the final backup of a demotion.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use stor_name::Kind;
use uuid::Uuid;

use crate::error::{Error, ErrorKind, Result, unless_damaged};
use crate::format::records;
use crate::lineage::Branch;
use crate::repository::Repository;
use crate::store::{Mode, Part};
use crate::volume::CONCURRENT_READS;

const SITES: &str = "sites";
const CLAIMS: &str = "claims";
/// Maximum size of all site files together, which must fit in one message.
const MAX_BYTES: u64 = 3 << 20;
/// Maximum number of site files.
const MAX_SITES: usize = 256;

/// The site file of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Site {
    /// ID of the cluster.
    pub cluster: Uuid,
    /// Its name, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<ClusterName>,
    /// The groups whose primary it is.
    pub groups: Vec<Membership>,
    /// Its standbys by volume ID, each with the reason why it could not take over.
    pub standbys: BTreeMap<Uuid, Option<String>>,
}

/// The name of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterName {
    /// The name.
    pub text: String,
    /// A later name of the same cluster has a higher number.
    pub sequence: i64,
}

impl ClusterName {
    /// Whether a cluster can have this name. Commands also take an ID, so a name must not look like one.
    pub fn is_valid(text: &str) -> bool {
        stor_name::check(Kind::Class, text).is_ok() && text.parse::<Uuid>().is_err()
    }
}

/// The volumes that a schedule backs up at one instant.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Membership {
    /// ID of the schedule.
    pub id: Uuid,
    /// Name of the group.
    pub name: String,
    /// Rises when another cluster takes the group over.
    pub generation: u32,
    /// The names of the volumes, by ID.
    pub members: BTreeMap<Uuid, String>,
}

impl Site {
    /// Whether the cluster has nothing to tell.
    pub fn is_empty(&self) -> bool {
        self.name.is_none() && self.groups.is_empty() && self.standbys.is_empty()
    }

    fn is_valid(&self) -> bool {
        let is_named = |group: &Membership| {
            records::check(Kind::Snapshot, &group.name).is_ok()
                && group
                    .members
                    .values()
                    .all(|name| records::check(Kind::Volume, name).is_ok())
        };
        let mut reasons = self.standbys.values().flatten();
        self.name.iter().all(|name| ClusterName::is_valid(&name.text))
            && self.groups.iter().all(is_named)
            && !reasons.any(|text| text.contains(char::is_control))
    }
}

/// The request of [`Repository::exchange`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Exchange {
    /// What this cluster's file should say.
    pub own: Site,
    /// Write nothing.
    pub is_read_only: bool,
    /// Find out whether the service honours conditional writes.
    pub tests_conditions: bool,
}

/// The result of [`Repository::exchange`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sites {
    /// The readable files of the other clusters.
    pub others: Vec<Site>,
    /// Why this cluster's file is out of date.
    pub write_error: Option<String>,
    /// After a test: whether only one of two simultaneous claims succeeds.
    pub is_exclusive: Option<bool>,
}

/// The request of [`Repository::claim`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// The cluster that wants to promote.
    pub cluster: Uuid,
    /// The volume IDs, each with the branch that has ended. All clusters claim in this order, so the first volume decides
    /// for all. A repeated demotion has another final backup, but the same branch.
    pub branches: BTreeMap<Uuid, Branch>,
}

/// The content of a claim.
#[derive(Serialize, Deserialize)]
struct Claimant {
    cluster: Uuid,
}

fn site_key(cluster: Uuid) -> String {
    format!("{SITES}/{cluster}.json")
}

impl Repository {
    fn sealed(&self, key: &str, value: &impl Serialize) -> Result<bytes::Bytes> {
        let json = serde_json::to_vec(value).map_err(Error::local)?;
        Ok(self.keys.seal(key.as_bytes(), json)?.into())
    }

    /// Returns `None` if the object is missing or damaged.
    async fn read_sealed<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>> {
        let stored = unless_damaged(self.store.get(key, Part::AtMost(MAX_BYTES)).await)?.flatten();
        let json = stored.and_then(|stored| self.keys.open(key.as_bytes(), stored.into()));
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// Brings this cluster's site file up to date, and reads those of the others.
    pub async fn exchange(&self, request: &Exchange) -> Result<Sites> {
        let mut sites = Sites::default();
        if !request.is_read_only {
            match self.publish(request).await {
                Ok(is_exclusive) => sites.is_exclusive = is_exclusive,
                Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
                Err(error) => sites.write_error = Some(error.to_string()),
            }
        }
        let listed = self.store.list_all(SITES, |object| {
            let cluster: Uuid = object.name.strip_suffix(".json")?.parse().ok()?;
            (cluster != request.own.cluster).then_some((cluster, object.size))
        });
        let listed = listed.await?;
        let bytes = listed
            .iter()
            .fold(0_u64, |sum, (_, size)| sum.saturating_add(*size));
        if listed.len() > MAX_SITES || bytes > MAX_BYTES {
            return Err(
                Error::invalid(format!("the directory {SITES} has too many or too large files"))
                    .with_remedy("delete the files of clusters that no longer exist"),
            );
        }
        let reads = stream::iter(listed).map(|(cluster, _)| async move {
            let site: Option<Site> = self.read_sealed(&site_key(cluster)).await?;
            Ok::<_, Error>(site.filter(|site| site.cluster == cluster && site.is_valid()))
        });
        let read: Vec<_> = reads.buffered(CONCURRENT_READS).try_collect().await?;
        sites.others = read.into_iter().flatten().collect();
        Ok(sites)
    }

    /// An empty file is written only over an earlier one. It says that the groups of the cluster have ended.
    async fn publish(&self, request: &Exchange) -> Result<Option<bool>> {
        let (own, key) = (&request.own, site_key(request.own.cluster));
        let stored: Option<Site> = self.read_sealed(&key).await?;
        if stored.is_none() && own.is_empty() {
            return Ok(None);
        }
        let data = self.sealed(&key, own)?;
        if stored.as_ref() != Some(own) {
            self.store.put(&key, vec![data.clone()], Mode::Overwrite).await?;
        }
        if !request.tests_conditions {
            return Ok(None);
        }
        self.store.creates_exclusively(&key, data).await.map(Some)
    }

    /// Claims the promotions, and stops at the first one that another cluster has. Returns that cluster, or the caller's.
    /// A claim is never given up, so a request can be repeated.
    pub async fn claim(&self, claim: &Claim) -> Result<Uuid> {
        for (volume, Branch { generation, cluster }) in &claim.branches {
            let key = format!("{CLAIMS}/{volume}.{generation}.{cluster}");
            let own = self.sealed(
                &key,
                &Claimant {
                    cluster: claim.cluster,
                },
            )?;
            match self.store.put(&key, vec![own], Mode::Create).await {
                Err(error) if error.kind() != ErrorKind::Exists => return Err(error),
                Ok(()) | Err(_) => {}
            }
            let holder: Claimant = self.read_sealed(&key).await?.ok_or_else(|| {
                Error::damaged(format!("the claim {key} is unreadable"))
                    .with_remedy("make sure that no other cluster was promoted, and promote with --force")
            })?;
            if holder.cluster != claim.cluster {
                return Ok(holder.cluster);
            }
        }
        Ok(claim.cluster)
    }
}
