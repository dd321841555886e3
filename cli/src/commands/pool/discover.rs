//! `storctl pool create --discover`: creates a pool for every mount point under a directory.

use stor_api::client::Filter;
use stor_api::objects::{Mount, Page, Pool, PoolSpec};
use stor_api::{calls, name};

use super::{create_and_wait, table};
use crate::context::Context;
use crate::error::{Exit, Failure};

/// Creates a pool for each mount point under `dir`, with all other settings taken from `template`. Pools that
/// already exist count as success.
pub(super) async fn run(context: &Context, dir: &str, template: &PoolSpec) -> Result<(), Failure> {
    let filter = Filter::node(&template.node);
    let mounts = context.client.mounts(&filter).await?;
    let specs: Vec<PoolSpec> = mounts
        .iter()
        .filter_map(|mount| spec(mount, dir, template))
        .collect();
    if specs.is_empty() {
        return Err(Failure::new(
            Exit::NotFound,
            format!("node {} has no file systems mounted under {dir}", template.node),
        )
        .help("mount the file systems first; the node scans for mounts every 10 seconds"));
    }
    for (index, candidate) in specs.iter().enumerate() {
        name::check(name::Kind::Pool, &candidate.name).map_err(|error| {
            Failure::new(
                Exit::Usage,
                format!("cannot derive a pool name from {}: {error}", candidate.dir),
            )
        })?;
        if let Some(other) = specs
            .iter()
            .take(index)
            .find(|other| other.name == candidate.name)
        {
            return Err(Failure::new(
                Exit::Usage,
                format!(
                    "{} and {} would both get the pool name {}",
                    other.dir, candidate.dir, candidate.name
                ),
            ));
        }
    }
    let requests: Vec<_> = specs
        .iter()
        .map(|spec| calls::create_pool(spec).dry_run())
        .collect();
    context.preview(requests).await?;
    let mut created: Vec<Pool> = Vec::new();
    let mut failed: Vec<String> = Vec::new();
    for spec in &specs {
        // One bad disk must not prevent the use of the others.
        match create_and_wait(context, spec).await {
            Ok(pool) => created.push(pool),
            Err(failure) => failed.push(format!("{}: {} {}", spec.dir, failure.title, failure.detail)),
        }
    }
    if !created.is_empty() {
        let page = Page::of(created);
        context
            .out
            .object(&page, |page| table(&page.items).render(None))?;
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(
        Failure::failed(format!("cannot create {} of {} pools", failed.len(), specs.len()))
            .detail(failed.join("\n"))
            .help("run the same command again to create the missing pools"),
    )
}

/// Returns the pool spec for a mount point, or `None` if the mount point is not under `dir`.
fn spec(mount: &Mount, dir: &str, template: &PoolSpec) -> Option<PoolSpec> {
    let below = mount
        .path
        .strip_prefix(dir.trim_end_matches('/'))?
        .strip_prefix('/')?;
    let words: Vec<&str> = std::iter::once(template.name.as_str())
        .chain(below.split('/'))
        .filter(|word| !word.is_empty())
        .collect();
    // Replace characters that are invalid in a name with hyphens.
    let sanitize = |c: char| {
        if c.is_ascii_alphanumeric() {
            c.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    Some(PoolSpec {
        name: words.join("-").chars().map(sanitize).collect(),
        dir: mount.path.clone(),
        ..template.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_names_are_derived_from_mount_points() {
        let mount = |path: &str| Mount {
            node: "s1".into(),
            path: path.into(),
            filesystem: "xfs".into(),
            capacity_bytes: 1,
            free_bytes: 1,
        };
        let template = PoolSpec {
            name: "fast".into(),
            tags: vec!["nvme".into()],
            ..PoolSpec::default()
        };
        let created = spec(&mount("/mnt/disks/SSD_1"), "/mnt/disks/", &template).unwrap();
        assert_eq!(
            (created.name.as_str(), created.dir.as_str()),
            ("fast-ssd-1", "/mnt/disks/SSD_1")
        );
        assert_eq!(created.tags, ["nvme"]);
        let unnamed = PoolSpec::default();
        assert_eq!(
            spec(&mount("/mnt/disks/a/b"), "/mnt/disks", &unnamed)
                .unwrap()
                .name,
            "a-b"
        );
        for other in ["/mnt/disks", "/mnt/disks2/a", "/"] {
            assert_eq!(spec(&mount(other), "/mnt/disks", &unnamed), None, "{other}");
        }
    }
}
