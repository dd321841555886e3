//! The names of this cluster and of those that share a remote with it.
//!
//! Names are only shown and typed: everything that is stored refers to a cluster by its ID. The names of the others are
//! recorded, because they are needed most when a site or the remote is lost.

use std::collections::BTreeMap;

use sqlx::{Row as _, SqliteConnection};
use stor_backup::site::{ClusterName, Site};
use uuid::Uuid;

use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, query, statements, uuid};
use crate::objects::cluster::cluster_id;
use crate::outcome::Outcome;

/// Maximum number of known names. Further clusters are shown by their IDs.
const MAX_NAMES: usize = 1024;

statements! {
    NAMES = "SELECT id, name, sequence FROM cluster_names";
    OWN_NAME = "SELECT name FROM cluster_names WHERE id = (SELECT id FROM cluster)";
    SET_NAME = "INSERT OR REPLACE INTO cluster_names VALUES (?, ?, ?)";
}

/// Loads the name of this cluster.
pub fn own(conn: &mut SqliteConnection) -> Loading<'_, Option<String>> {
    query(OWN_NAME, ()).optional_value(conn)
}

/// The ID of this cluster, and all known names.
#[derive(Clone, Debug)]
pub struct Clusters {
    /// ID of this cluster.
    pub own: Uuid,
    names: BTreeMap<Uuid, ClusterName>,
}

impl Clusters {
    /// A cluster that knows no name.
    pub fn unnamed(own: Uuid) -> Self {
        let names = BTreeMap::new();
        Self { own, names }
    }

    /// Loads the ID and the recorded names.
    pub fn load(conn: &mut SqliteConnection) -> Loading<'_, Self> {
        Box::pin(async move {
            let mut clusters = Self::unnamed(cluster_id(conn).await?.unwrap_or_default());
            for row in query(NAMES, ()).rows(conn).await? {
                let (text, sequence) = (row.try_get("name")?, row.try_get("sequence")?);
                clusters
                    .names
                    .insert(uuid(&row, "id")?, ClusterName { text, sequence });
            }
            Ok(clusters)
        })
    }

    /// The name of a cluster.
    pub fn name(&self, id: Uuid) -> Option<&ClusterName> {
        self.names.get(&id)
    }

    /// The clusters that have a name. Nothing keeps two of them from choosing the same.
    pub fn called(&self, name: &str) -> Vec<Uuid> {
        let found = self
            .names
            .iter()
            .filter(|(_, one)| one.text.eq_ignore_ascii_case(name));
        found.map(|(id, _)| *id).collect()
    }

    /// What identifies a cluster in a message: its name, or its ID, or both if it has a namesake.
    pub fn label(&self, id: Uuid) -> String {
        match self.name(id) {
            None => id.to_string(),
            Some(name) if self.called(&name.text).len() == 1 => name.text.clone(),
            Some(name) => format!("{} ({id})", name.text),
        }
    }

    /// Takes the newer names from the site files of other clusters, and returns them.
    pub fn learn(&mut self, sites: &[Site]) -> Vec<(Uuid, ClusterName)> {
        let named = sites
            .iter()
            .filter_map(|site| Some((site.cluster, site.name.clone()?)));
        named.filter(|(id, name)| self.update(*id, name)).collect()
    }

    /// A remote that a cluster has left keeps its old name, which must not replace a newer one.
    fn update(&mut self, id: Uuid, name: &ClusterName) -> bool {
        let has_room = self.names.len() < MAX_NAMES;
        let is_news = id != self.own
            && self
                .name(id)
                .map_or(has_room, |known| known.sequence < name.sequence);
        if is_news {
            self.names.insert(id, name.clone());
        }
        is_news
    }
}

impl Apply<'_> {
    /// A repeated name gets a new sequence number too: after a catalogue restore, others may know a later name.
    pub(crate) async fn rename_cluster(&mut self, name: &str) -> ApplyResult {
        let id = cluster_id(self.conn).await?.unwrap_or_default();
        let sequence = self.sequence().await?.unwrap_or_default();
        if own(self.conn).await?.as_deref() != Some(name) {
            let (object, message) = (
                self.cluster().await?,
                format!("The cluster is now called {name}."),
            );
            self.info("cluster-renamed", &object, &message).await?;
        }
        self.run(SET_NAME, (id, name, sequence)).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn record_cluster_name(&mut self, id: Uuid, name: &ClusterName) -> ApplyResult {
        if !Clusters::load(self.conn).await?.update(id, name) {
            return Ok(Outcome::Unchanged);
        }
        self.run(SET_NAME, (id, &name.text, name.sequence)).await?;
        Ok(Outcome::Changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(id: u128, text: &str, sequence: i64) -> Site {
        Site {
            cluster: Uuid::from_u128(id),
            name: Some(ClusterName {
                text: text.into(),
                sequence,
            }),
            ..Site::default()
        }
    }

    #[test]
    fn only_a_later_name_of_another_cluster_is_learnt() {
        let mut clusters = Clusters::unnamed(Uuid::nil());
        let sites = [site(1, "oslo", 9), site(1, "old", 3), site(0, "forged", 99)];
        assert_eq!(clusters.learn(&sites).len(), 1);
        assert_eq!(clusters.learn(&sites), []);
        assert_eq!(clusters.label(Uuid::from_u128(1)), "oslo");
        assert_eq!(clusters.label(Uuid::nil()), Uuid::nil().to_string());
    }

    #[test]
    fn namesakes_are_told_apart_and_their_number_is_limited() {
        let mut clusters = Clusters::unnamed(Uuid::nil());
        let sites: Vec<_> = (1..2000).map(|id| site(id, "oslo", 1)).collect();
        clusters.learn(&sites);
        assert_eq!(clusters.called("Oslo").len(), MAX_NAMES);
        let id = Uuid::from_u128(1);
        assert_eq!(clusters.label(id), format!("oslo ({id})"));
    }
}
