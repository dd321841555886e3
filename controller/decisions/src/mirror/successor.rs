//! Whether another cluster could take over from a primary. Each says so in its site file.

use std::collections::BTreeMap;

use stor_backup::site::Site;
use stor_catalogue::cluster_name::Clusters;
use stor_catalogue::mirror::Mirror;
use stor_catalogue::volume::Volume;
use stor_input::text::printable;
use uuid::Uuid;

/// Maximum length of a reason in a site file.
const MAX_REASON_CHARS: usize = 200;

/// This cluster's standbys in a remote, each with the reason why it could not take over.
pub fn standbys(mirrors: &[(Mirror, Volume)], remote: &str) -> BTreeMap<Uuid, Option<String>> {
    let entry = |(mirror, volume): &(Mirror, Volume)| {
        let is_stopped = volume.maybe_stale || mirror.lineage.is_aside && mirror.lineage.marker.is_none();
        let reason = (mirror.findings.conflict.as_deref())
            .or(mirror.error.as_deref())
            .or(is_stopped.then_some("its catalogue was restored"));
        let shortened = |text| printable(text).chars().take(MAX_REASON_CHARS).collect();
        (mirror.volume, reason.map(shortened))
    };
    let own = mirrors
        .iter()
        .filter(|(one, _)| one.is_standby() && one.remote == remote);
    own.map(entry).collect()
}

/// Why no cluster is able to take over all of `volumes`. Empty if one is, or if none is known to have a standby.
pub fn obstacles(
    volumes: &[(Uuid, &str)],
    successor: Option<Uuid>,
    sites: &[Site],
    clusters: &Clusters,
) -> Vec<String> {
    let is_candidate = |site: &&Site| match successor {
        Some(cluster) => site.cluster == cluster,
        None => volumes.iter().any(|(id, _)| site.standbys.contains_key(id)),
    };
    let of_site = |site: &Site| -> Vec<String> {
        let cluster = clusters.label(site.cluster);
        let obstacle = |(id, name): &(Uuid, &str)| match site.standbys.get(id) {
            None => Some(format!("cluster {cluster} has no standby of {name}")),
            Some(reason) => Some(format!(
                "the standby of {name} in cluster {cluster} cannot follow: {}",
                reason.as_ref()?
            )),
        };
        volumes.iter().filter_map(obstacle).collect()
    };
    let found: Vec<_> = sites.iter().filter(is_candidate).map(of_site).collect();
    if found.iter().any(Vec::is_empty) {
        Vec::new()
    } else {
        found.concat()
    }
}
