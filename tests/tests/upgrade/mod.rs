//! Upgrades of running clusters and their engines, under a writer that verifies everything it reads.

#![allow(clippy::print_stdout)]

mod canary;
pub(crate) mod release;
mod scripts;
mod sites;

use stor_api::client::Filter;
use stor_api::objects::Engine;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::Medium;
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{skip, wait};

/// A volume on a device of the diskless node, and a writer for which no request may fail.
struct Load<'a> {
    volume: Volume<'a>,
    medium: Medium,
    writer: Writer,
}

impl<'a> Load<'a> {
    /// Returns `None` if the machine has no device that survives its engine.
    fn start(cluster: &'a Cluster, name: &'a str) -> anyhow::Result<Option<Self>> {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped("an engine upgrade under a device", &missing);
            return Ok(None);
        }
        let volume = Volume::create(cluster, name, volume::SIZE, &["s1", "s2"])?;
        let medium = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(100)?;
        Ok(Some(Self {
            volume,
            medium,
            writer,
        }))
    }

    fn finish(self) -> anyhow::Result<()> {
        self.writer.wait_for(100)?;
        println!("longest wait {:?}", self.writer.max_latency());
        self.volume
            .verify_and_detach(CLIENT, &self.medium, self.writer.stop()?)
    }
}

/// A volume name that is unique on the machine, because all its clusters share one device directory.
fn device_name() -> String {
    format!("t{}", std::process::id())
}

/// Waits until every engine is reported, and exactly `outdated` of them are outdated and fit for an upgrade.
fn wait_outdated(cluster: &Cluster, outdated: usize) -> anyhow::Result<Vec<Engine>> {
    wait::that(wait::LONG, &format!("{outdated} engines are outdated"), || {
        let engines = cluster.run(cluster.client().engines(&Filter::default()))?;
        let is_reached = engines.iter().all(|engine| engine.reason.is_empty())
            && engines.iter().filter(|engine| engine.outdated).count() == outdated;
        Ok(if is_reached {
            Ok(engines)
        } else {
            Err(format!("{engines:?}"))
        })
    })
}
