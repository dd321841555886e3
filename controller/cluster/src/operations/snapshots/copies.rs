//! What a copy takes from its source. Clones, restores of snapshots and of backups, and drills all ask here.
//!
//! A copy inherits what protects its source, and joins none of its schedules. A request that names a class decides for
//! itself. With an empty class, it asks for the defaults of a new volume.

use std::collections::BTreeMap;

use stor_api::objects::{COPY_OF_PROPERTY, KEEP_DELETED_PROPERTY};
use stor_catalogue::class;
use stor_catalogue::schedule::{self, Target};
use stor_catalogue::volume::StoredVolumeSpec;

use crate::cluster::ReadView;
use crate::operations::volumes::ceiling::check_class;
use crate::operations::{Result, volumes::trash};

/// The volume that is copied, as far as it is known.
#[derive(Clone, Copy, Debug)]
pub(in crate::operations) struct Source<'a> {
    pub(in crate::operations) name: &'a str,
    pub(in crate::operations) spec: &'a StoredVolumeSpec,
    pub(in crate::operations) properties: &'a BTreeMap<String, String>,
}

/// Whether a request asks for the defaults of a new volume.
pub(in crate::operations) fn inherits_nothing(class: Option<&str>) -> bool {
    class == Some("")
}

/// Completes the requested `spec` of the copy `name`, and returns the properties that it inherits. `requested` is the
/// class in the request.
pub(in crate::operations) async fn inherit(
    view: &mut ReadView,
    source: Source<'_>,
    (name, requested): (&str, Option<&str>),
    spec: &mut StoredVolumeSpec,
) -> Result<BTreeMap<String, String>> {
    let of_source = source.spec.class.as_deref();
    check_class(view, of_source, spec.class.as_deref()).await?;
    let mut properties = BTreeMap::new();
    if spec.class.is_some() {
        return Ok(properties);
    }
    let class = match of_source {
        Some(class) => class::class(view.rows(), class).await?,
        None => None,
    };
    // A tenant cannot leave a ceiling behind.
    let is_bound = |class: &class::Class| spec.tenant.is_some() && class.ceiling.is_limited();
    spec.class = class
        .filter(|class| requested.is_none() || is_bound(class))
        .map(|class| class.spec.name);
    if inherits_nothing(requested) {
        return Ok(properties);
    }
    if spec.class.is_some() {
        spec.replicas = spec.replicas.or(source.spec.replicas);
        if name != source.name && trash::has_default_trash(view).await? {
            properties.insert(COPY_OF_PROPERTY.to_owned(), source.name.to_owned());
        }
    }
    if spec.pool.is_none() && spec.tags.is_empty() {
        spec.pool.clone_from(&source.spec.pool);
        spec.tags.clone_from(&source.spec.tags);
    }
    if spec.anti_affinity.is_none() && spec.affinity.is_none() {
        spec.anti_affinity.clone_from(&source.spec.anti_affinity);
        spec.affinity.clone_from(&source.spec.affinity);
    }
    let kept = source.properties.get_key_value(KEEP_DELETED_PROPERTY);
    properties.extend(kept.map(|(key, value)| (key.clone(), value.clone())));
    Ok(properties)
}

/// Removes from the properties of a backup those by which a schedule would select its copy.
pub(in crate::operations) async fn leave_selectors(
    view: &mut ReadView,
    properties: &mut BTreeMap<String, String>,
) -> Result<()> {
    let all = properties.clone();
    for one in schedule::schedules(view.rows()).await? {
        if let Target::Selector(terms) = &one.spec.target
            && terms.iter().all(|(key, value)| all.get(key) == Some(value))
        {
            properties.retain(|key, _| !terms.contains_key(key));
        }
    }
    Ok(())
}
