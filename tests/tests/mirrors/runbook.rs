//! The commands of `docs/admin/site-failover.md` and of the lost site in `docs/admin/recovery.md`, as written. The tests
//! do what the prose asks for.

use std::fs;

use anyhow::{Context as _, ensure};
use stor_tests::volume::Volume;

use super::site::{Pools, SCHEDULE, Site, with_two};
use crate::backups::fill;
use crate::runbooks::Scenario;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/admin/site-failover.md");
const VOLUMES: [&str; 2] = ["db1", "log1"];

#[test]
fn runbook_works_as_written() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        let page = fs::read_to_string(PAGE)?;
        let blocks: Vec<_> = page
            .split("```sh\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next())
            .collect();
        let [set_up, drill, end_drill, switch, disaster, rejoin, switch_back] = blocks
            .try_into()
            .ok()
            .context("the page has other command blocks")?;
        let follow = |script: &str| {
            let output = a.shell(script).output()?;
            println!(
                "{script}{}",
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
            );
            ensure!(output.status.success(), "{script}: {}", output.status);
            Ok(())
        };
        let work = |site: &Site, seed| {
            fill(Volume::of(site, "db1"), 2, seed)?;
            fill(Volume::of(site, "log1"), 1, seed)?;
            anyhow::Ok([site.digest("db1")?, site.digest("log1")?])
        };
        let check = |site: &Site, [db1, log1]: [_; 2]| site.check("db1", db1).and(site.check("log1", log1));
        for site in [a, b] {
            let (dir, name) = (site.dir(), site.name);
            follow(&format!(
                ". {}/env; storctl login $STOR_URL --name {name}\n",
                dir.display()
            ))?;
        }
        for name in VOLUMES {
            a.ok(&format!("volume create {name} 8Mi"))?;
            a.ok(&format!("volume set {name} --property kubernetes/claim={name}"))?;
        }

        let content = work(a, 1)?;
        follow(set_up)?;
        follow(drill)?;
        b.check("db1-drill", content[0])?;
        b.check("log1-drill", content[1])?;
        follow(end_drill)?;

        let content = work(a, 2)?;
        follow(switch)?;
        check(b, content)?;
        let content = work(b, 3)?;
        follow(switch_back)?;
        check(a, content)?;

        a.crash(&a.daemons())?;
        follow(disaster)?;
        check(b, content)?;
        let manifests = fs::read_to_string(a.scratch().join("volumes.yaml"))?;
        ensure!(
            manifests.matches("kind: PersistentVolume\n").count() == 2,
            "{manifests}"
        );
        work(b, 4)?;
        a.recover()?;
        follow(rejoin)?;
        let content = work(b, 5)?;
        follow(switch_back)?;
        check(a, content)?;
        a.wait_healthy()?;
        b.wait_healthy()
    })
}

#[test]
fn lost_site_is_recovered_as_written() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        a.ok("cluster rename berlin")?;
        b.ok("cluster rename oslo")?;
        for (name, seed) in VOLUMES.into_iter().zip(1..) {
            a.ok(&format!("volume create {name} 8Mi"))?;
            a.ok(&format!(
                "volume set {name} --property app=shop,kubernetes/namespace=shop,kubernetes/claim={name}"
            ))?;
            fill(Volume::of(a, name), 2, seed)?;
        }
        a.ok(&format!(
            "{} --keep 8 -l app=shop --group",
            SCHEDULE.replace(" dr ", " shop ")
        ))?;
        a.ok("schedule run shop")?;
        b.ok("mirror create --group shop")?;
        let content = [a.digest("db1")?, a.digest("log1")?];
        a.crash(&a.daemons())?;
        Scenario::open(b, "A lost site")?.finish()?;
        b.check("db1", content[0])?;
        b.check("log1", content[1])?;
        a.recover()
    })
}
