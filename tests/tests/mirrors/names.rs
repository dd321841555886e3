//! Clusters learn each other's names through the remote, and commands take them in place of IDs.

use anyhow::ensure;
use stor_tests::wait;

use super::site::{Pools, Site, mirrored, with_two};

/// Waits until a dry run is refused with this text.
fn wait_refused(site: &Site, line: &str, expected: &str) -> anyhow::Result<()> {
    wait::that(wait::LONG, expected, || {
        let refused = site.refused(&format!("{line} --dry-run"), expected);
        Ok(refused.map_err(|error| format!("{error:#}")))
    })
}

#[test]
fn sites_are_shown_and_chosen_by_name() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        mirrored(a, b, 2)?;
        let id = a.run(a.client().status())?.cluster_id;
        b.refused("mirror promote db1", &format!("in cluster {id} has not"))?;
        for invalid in [id.as_str(), "Berlin!", "none"] {
            a.refused(&format!("cluster rename {invalid}"), "invalid cluster name")?;
        }
        a.ok("cluster rename berlin")?;
        ensure!(a.ok("status -o json")?.contains(r#""cluster_name": "berlin""#));
        wait_refused(b, "mirror promote db1", "in cluster berlin has not")?;
        a.refused("mirror demote db1 --successor oslo", "no cluster called")?;
        a.refused("mirror demote db1 --successor berlin", "is this cluster")?;

        b.ok("cluster rename berlin")?;
        b.refused("mirror promote db1", &format!("in cluster berlin ({id}) has not"))?;
        wait_refused(a, "mirror demote db1 --successor berlin", "several clusters")?;

        b.ok("cluster rename oslo")?;
        wait::until(wait::LONG, "the remote has the new name", || {
            Ok(a.ok("mirror demote db1 --successor Oslo --dry-run").is_ok())
        })?;
        a.ok("mirror demote db1 --successor oslo")?;
        // The demotion has recorded the ID.
        b.ok("cluster rename bergen")?;
        b.ok("mirror promote db1")?;
        wait_refused(a, "mirror promote db1", "in cluster bergen has not")?;
        b.ok(&format!("mirror demote db1 --successor {id}"))?;
        a.ok("mirror promote db1").map(drop)
    })
}
