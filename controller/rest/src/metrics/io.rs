//! Latency and error metrics of attachments and replicas.
//!
//! Every attachment has three counters and every replica one, which is enough for alerts on errors and mean
//! latency. A histogram has 13 series, so their number is limited.

use std::cmp::Reverse;

use stor_catalogue::volume::Volume;
use stor_decisions::observed::Observations;
use stor_proto::satellite::{EngineCounters, EngineStatus, LatencyHistogram, ReplicaCounters};

use super::definitions as metric;
use super::page::{Labels, Page, saturating_sum};

/// Maximum number of histograms on a page: enough for 250 attached volumes with three replicas. All
/// histograms of 10,000 such volumes would be 780,000 series, and exceed the size limit of a response.
pub(super) const MAX_HISTOGRAMS: usize = 1500;

/// The counters of the engine of one attachment.
#[derive(Debug)]
pub(super) struct Engine<'a> {
    pub(super) node: &'a str,
    pub(super) counters: &'a EngineCounters,
    pub(super) replicas: Vec<Replica<'a>>,
}

/// The requests that an engine has sent to one replica.
#[derive(Debug)]
pub(super) struct Replica<'a> {
    pub(super) id: String,
    pub(super) node: &'a str,
    pub(super) counters: &'a ReplicaCounters,
}

impl Engine<'_> {
    fn latencies(&self) -> impl Iterator<Item = (&'static str, &LatencyHistogram)> {
        let all = [
            ("read", &self.counters.read_latency),
            ("write", &self.counters.write_latency),
            ("flush", &self.counters.flush_latency),
        ];
        all.into_iter()
            .filter_map(|(operation, latency)| Some((operation, latency.as_ref()?)))
    }

    fn requests(&self) -> u64 {
        saturating_sum(
            self.latencies()
                .flat_map(|(_, latency)| latency.buckets.iter().copied()),
        )
    }

    fn microseconds(&self) -> u64 {
        saturating_sum(self.latencies().map(|(_, latency)| latency.sum_us))
    }

    fn histograms(&self) -> usize {
        let replicas = self
            .replicas
            .iter()
            .filter(|replica| replica.counters.latency.is_some());
        self.latencies().count() + replicas.count()
    }
}

/// Returns the engines of a volume whose latency is reported. A satellite omits it from a report that is too
/// large. Nodes and replicas are taken from the catalogue, so that a report cannot add series.
pub(super) fn engines<'a>(row: &'a Volume, observed: &'a Observations) -> Vec<Engine<'a>> {
    let engine = |node: &'a str, status: Option<&'a EngineStatus>| {
        let counters = status?.counters.as_ref()?;
        let engine = Engine {
            node,
            counters,
            replicas: Vec::new(),
        };
        (engine.latencies().count() > 0).then_some(engine)
    };
    let volume = row.row.volume;
    let primary = row.row.owner.as_deref().and_then(|node| {
        let mut primary = engine(node, observed.engine(node, volume, row.row.view.epoch.0))?;
        let reported = &primary.counters.replicas;
        let replicas = row.row.replicas.iter().filter_map(|(id, member)| {
            Some(Replica {
                counters: reported.iter().find(|counters| counters.replica == id.0)?,
                id: id.0.to_string(),
                node: &member.node,
            })
        });
        primary.replicas = replicas.collect();
        Some(primary)
    });
    let secondaries = row.secondaries.iter();
    let secondaries = secondaries
        .filter_map(|(node, stored)| engine(node, observed.secondary(node, volume, stored.number)));
    primary.into_iter().chain(secondaries).collect()
}

/// An engine with the labels of its volume.
type Labelled<'a> = (&'a Labels<'a>, &'a Engine<'a>);

pub(super) fn add<'a>(page: &mut Page, mut engines: Vec<Labelled<'a>>) {
    let samples = |value: fn(&Engine<'a>) -> u64| {
        engines
            .iter()
            .map(move |(volume, engine)| (extended(volume, &[("node", engine.node)]), value(engine)))
    };
    page.integers(metric::IO_REQUESTS, samples(Engine::requests));
    page.durations(metric::IO_TIME, samples(Engine::microseconds));
    page.integers(metric::IO_ERRORS, samples(|engine| engine.counters.errors));
    let errors = replicas(&engines).map(|(labels, counters)| (labels, counters.errors));
    page.integers(metric::REPLICA_ERRORS, errors);

    // The time spent on I/O is high for busy volumes and for slow ones. It is cumulative, so the selection
    // changes little between scrapes.
    engines.sort_by_cached_key(|(_, engine)| Reverse(engine.microseconds()));
    let (mut total, mut omitted) = (0, 0);
    engines.retain(|(_, engine)| {
        total += engine.histograms();
        if total > MAX_HISTOGRAMS {
            omitted += engine.histograms() as u64;
        }
        total <= MAX_HISTOGRAMS
    });
    let latencies = engines.iter().flat_map(|&(volume, engine)| {
        engine.latencies().map(move |(operation, latency)| {
            (
                extended(volume, &[("node", engine.node), ("operation", operation)]),
                latency,
            )
        })
    });
    page.histograms(metric::IO_LATENCY, latencies);
    let latencies =
        replicas(&engines).filter_map(|(labels, counters)| Some((labels, counters.latency.as_ref()?)));
    page.histograms(metric::REPLICA_LATENCY, latencies);
    page.single(metric::HISTOGRAMS_OMITTED, omitted);
}

fn replicas<'a>(engines: &[Labelled<'a>]) -> impl Iterator<Item = (Labels<'a>, &'a ReplicaCounters)> {
    engines.iter().flat_map(|&(volume, engine)| {
        engine.replicas.iter().map(move |replica| {
            (
                extended(volume, &[("node", replica.node), ("replica", &replica.id)]),
                replica.counters,
            )
        })
    })
}

fn extended<'a>(labels: &Labels<'a>, more: &[(&'static str, &'a str)]) -> Labels<'a> {
    [labels.as_slice(), more].concat()
}
