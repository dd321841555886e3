//! Live I/O rates, from a client's writes to the API and `storctl top`.

use std::time::Duration;

use anyhow::ensure;
use stor_api::objects::IoReport;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::{self, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

#[test]
fn writes_appear_in_the_api_and_in_top() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let writer = Writer::start(&volume.attach_socket()?, OnLoss::Fail)?;
        let report = wait::that(Duration::from_mins(1), "the writes are reported", || {
            let report = cluster.run(cluster.client().io(Some("db1"), 5))?;
            Ok(if report.total.write_iops > 0.0 {
                Ok(report)
            } else {
                Err(format!("{report:?}"))
            })
        })?;
        let total = report.total;
        ensure!(
            total.write_bytes_per_second > 0.0 && total.write_latency_seconds > Some(0.0),
            "{total:?}"
        );
        let (volumes, nodes) = (&report.volumes, &report.nodes);
        ensure!(
            matches!(&volumes[..], [io] if io.name == "db1" && io.rates == total),
            "{volumes:?}"
        );
        ensure!(
            matches!(&nodes[..], [io] if io.name == CLIENT && io.rates == total),
            "{nodes:?}"
        );

        // Without a terminal, `top` prints one sample.
        let (status, table, _) = cluster.storctl(&["top"])?;
        println!("{table}");
        ensure!(
            status == 0 && table.contains("db1") && table.contains(CLIENT),
            "{table}"
        );
        writer.stop()?;
        let (_, json, _) = cluster.storctl(&["top", "-o", "json"])?;
        let report: IoReport = serde_json::from_str(&json)?;
        ensure!(
            report.history.iter().any(|sample| sample.rates.write_iops > 0.0),
            "{json}"
        );
        ensure!(cluster.storctl(&["top", "missing"])?.0 == 3);
        Ok(())
    })
}
