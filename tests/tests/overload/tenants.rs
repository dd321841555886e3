//! A tenant that wants far more than its limit.

use std::time::Duration;

use anyhow::ensure;
use stor_api::objects::IoReport;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

#[test]
fn snapshot_does_not_wait_for_a_large_write_that_a_limit_holds() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.storctl_line("tenant create a --total-bandwidth 64Ki")?;
        cluster.storctl_line("volume create a.one 64Mi --tenant a")?;
        let volume = Volume::of(cluster, "a.one");
        let mut handle = volume.attach_socket()?.open()?;
        // The first write passes, and the second one waits for minutes until that is paid for.
        let data = vec![7; 16 << 20];
        handle.write(0, &data)?;
        std::thread::scope(|scope| {
            let write = scope.spawn(move || handle.write(0, &data));
            std::thread::sleep(Duration::from_secs(2));
            ensure!(!write.is_finished(), "the limit holds nothing");
            let snapshot = cluster.storctl_line("snapshot create a.one@now");
            cluster.storctl_line("tenant set a --total-bandwidth 0")?;
            ensure!(write.join().is_ok_and(|written| written.is_ok()));
            snapshot.map(drop)
        })
    })
}

#[test]
fn limit_on_the_total_holds_and_removes_no_replica() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.storctl_line("tenant create a --total-iops 60")?;
        let mut all = Vec::new();
        for name in ["a.one", "a.two", "a.three"] {
            cluster.storctl_line(&format!("volume create {name} 64Mi --tenant a"))?;
            let volume = Volume::of(cluster, name);
            let medium = volume.attach_socket()?;
            all.push((volume, Writer::start(&medium, OnLoss::Fail)?, medium));
        }
        let wait_for_total = |expected: std::ops::Range<f64>| {
            wait::that(
                wait::LONG,
                &format!("the tenant's IOPS are in {expected:?}"),
                || {
                    let report: IoReport =
                        serde_json::from_str(&cluster.storctl_line("top --tenant a -o json")?)?;
                    let iops = report
                        .tenants
                        .first()
                        .map(|one| one.rates.read_iops + one.rates.write_iops);
                    Ok(if iops.is_some_and(|iops| expected.contains(&iops)) {
                        Ok(())
                    } else {
                        Err(format!("{iops:?}"))
                    })
                },
            )
        };
        wait_for_total(54.0..66.0)?;

        // Each request now waits for longer than a silent replica is given.
        cluster.storctl_line("tenant set a --total-iops 2")?;
        wait::until(wait::LONG, "a request has waited for long", || {
            Ok(all[0].1.max_latency() > Duration::from_secs(6))
        })?;
        all.iter().try_for_each(|(_, writer, _)| writer.wait_for(8))?;
        cluster.wait_healthy()?;

        cluster.storctl_line("tenant set a --total-iops 0")?;
        wait_for_total(100.0..f64::MAX)?;
        ensure!(
            !cluster
                .storctl_line("event list -o json")?
                .contains("replica-removed")
        );
        all.into_iter().try_for_each(|(volume, writer, medium)| {
            volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
        })
    })
}
