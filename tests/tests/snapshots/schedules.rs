//! A snapshot schedule on a running cluster.

use anyhow::ensure;
use stor_api::client::Filter;
use stor_api::objects::SnapshotState;
use stor_tests::volume::{SIZE, Volume};
use stor_tests::{cluster, wait};

#[test]
fn schedule_takes_and_prunes_snapshots_across_a_leader_change() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let storctl = |line: &str, more: &[&str]| {
            let args: Vec<&str> = line.split(' ').chain(more.iter().copied()).collect();
            cluster.storctl_ok(&args)
        };
        // Waits until db1 has the user's snapshot and one other that is not `previous`, and returns that one.
        let next_snapshot = |previous: &str| {
            let mut name = String::new();
            wait::until(wait::LONG, "one new scheduled snapshot", || {
                let all = cluster
                    .run(cluster.client().snapshots(&Filter::default()))
                    .unwrap_or_default();
                let [own, scheduled] = &all[..] else {
                    return Ok(false);
                };
                name.clone_from(&scheduled.name);
                Ok(own.name == "often-20200101-0000"
                    && scheduled.state == SnapshotState::Ready
                    && name != previous)
            })?;
            anyhow::Ok(name)
        };
        Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        storctl("snapshot create db1@often-20200101-0000", &[])?;
        storctl(
            "schedule create often --volume db1 --keep 1 --cron",
            &["* * * * *"],
        )?;
        let first = next_snapshot("")?;
        let leader = cluster.leader()?;
        cluster.kill(&[&leader])?;
        cluster.start_again(&[&leader])?;
        let second = next_snapshot(&first)?;
        ensure!(second > first, "{second} does not follow {first}");
        ensure!(storctl("schedule list -o name", &[])? == "often\n");
        storctl("schedule delete often --yes", &[])?;
        storctl("snapshot describe", &[&format!("db1@{second}")])?;
        Ok(())
    })
}
