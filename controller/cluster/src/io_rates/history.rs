//! The recent I/O rates of each volume. An idle volume uses no memory, and a busy one less than 4 KiB.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use stor_api::objects::{IoReport, IoSample, NamedIo};
use stor_catalogue::attachment::Purpose;
use stor_catalogue::volume::Volume;
use stor_decisions::observed::Observations;
use stor_replication::ids::VolumeId;

use super::day::Day;
use super::meter::ActiveEngines;
use super::rates::Rates;

/// Number of samples to keep: five minutes.
pub(super) const MAX_SAMPLES: usize = 100;

/// The samples that the leader has taken.
#[derive(Debug, Default)]
pub(crate) struct IoHistory {
    /// The time of each sample, newest first.
    times: VecDeque<String>,
    /// The samples of the volumes that had I/O at any of these times, newest first.
    pub(super) volumes: HashMap<VolumeId, VecDeque<Rates>>,
    /// The newest sample of each attachment.
    current: ActiveEngines,
    /// The coarser history of the whole cluster.
    pub(crate) day: Day,
}

/// Returns the nodes on which users have attached a volume.
fn attached_nodes(row: &Volume) -> impl Iterator<Item = &String> {
    let is_for_user = (row.attachment.as_ref()).is_some_and(|attachment| attachment.purpose == Purpose::User);
    let primary = row.row.owner.as_ref().filter(|_| is_for_user);
    primary.into_iter().chain(row.secondaries.keys())
}

/// Whether the counters of the volume's primary include the requests of its secondaries. This is the case if
/// it reports no histograms.
fn primary_counts_all(row: &Volume, observed: &Observations) -> bool {
    let owner = row.row.owner.as_deref();
    let engine = owner.and_then(|node| observed.engine(node, row.row.volume, row.row.view.epoch.0));
    let counters = engine.and_then(|engine| engine.counters.as_ref());
    counters.is_some_and(|counters| counters.read_latency.is_none())
}

impl IoHistory {
    /// Adds a sample. `rows` must contain the active volumes. A node's report counts only for the volumes
    /// that are attached on that node.
    pub(crate) fn push(
        &mut self,
        time: String,
        mut active: ActiveEngines,
        rows: &[Volume],
        observed: &Observations,
    ) {
        self.times.truncate(MAX_SAMPLES - 1);
        self.times.push_front(time);
        for samples in self.volumes.values_mut() {
            samples.truncate(MAX_SAMPLES - 1);
            samples.push_front(Rates::default());
        }
        self.current.clear();
        for row in rows {
            let counted = if primary_counts_all(row, observed) {
                1
            } else {
                usize::MAX
            };
            for node in attached_nodes(row).take(counted) {
                let Some((key, rates)) = active.remove_entry(&(row.row.volume, node.clone())) else {
                    continue;
                };
                let samples = (self.volumes.entry(row.row.volume))
                    .or_insert_with(|| VecDeque::with_capacity(MAX_SAMPLES));
                match samples.front_mut() {
                    Some(newest) => *newest += rates,
                    None => samples.push_front(rates),
                }
                self.current.insert(key, rates);
            }
        }
        self.day.add(self.current.values().copied());
        self.volumes
            .retain(|_, samples| !samples.iter().all(|rates| rates.is_idle()));
    }

    /// The volumes that have I/O in the newest sample.
    pub(crate) fn active_volumes(&self) -> BTreeSet<VolumeId> {
        self.current.keys().map(|(volume, _)| *volume).collect()
    }

    /// Builds a report on the volumes in `rows`. With `whole_cluster`, the totals also cover all other
    /// volumes, including deleted ones. Lists at most `limit` volumes, and as many of the visible nodes.
    pub(crate) fn report(
        &self,
        rows: &[Volume],
        whole_cluster: bool,
        is_visible_node: impl Fn(&str) -> bool,
        limit: usize,
    ) -> IoReport {
        let series: Vec<_> = if whole_cluster {
            self.volumes.values().collect()
        } else {
            rows.iter()
                .filter_map(|row| self.volumes.get(&row.row.volume))
                .collect()
        };
        let mut totals = vec![Rates::default(); self.times.len()];
        for samples in series {
            for (total, rates) in totals.iter_mut().zip(samples) {
                *total += *rates;
            }
        }
        let (mut volumes, mut nodes) = (BTreeMap::<&str, Rates>::new(), BTreeMap::<&str, Rates>::new());
        let mut tenants = BTreeMap::<&str, Rates>::new();
        for row in rows {
            for node in attached_nodes(row) {
                let rates = self.current.get(&(row.row.volume, node.clone()));
                let rates = rates.copied().unwrap_or_default();
                *volumes.entry(&row.name).or_default() += rates;
                *nodes.entry(node).or_default() += rates;
                if let Some(tenant) = &row.spec.tenant {
                    *tenants.entry(tenant).or_default() += rates;
                }
            }
        }
        nodes.retain(|node, _| is_visible_node(node));

        let sample = |(time, rates): (&String, &Rates)| IoSample {
            time: time.clone(),
            rates: rates.to_api(),
        };
        let mut volumes = busiest(volumes, limit);
        let by_name: BTreeMap<_, _> = rows.iter().map(|row| (&row.name, row)).collect();
        for one in &mut volumes {
            one.claim = by_name.get(&one.name).and_then(|row| row.claim());
        }
        IoReport {
            total: totals.first().copied().unwrap_or_default().to_api(),
            history: self.times.iter().zip(&totals).rev().map(sample).collect(),
            volumes,
            nodes: busiest(nodes, limit),
            tenants: busiest(tenants, limit),
            ..IoReport::default()
        }
    }
}

/// Returns the `limit` entries with the highest IOPS. Equal ones are ordered by name.
fn busiest(by_name: BTreeMap<&str, Rates>, limit: usize) -> Vec<NamedIo> {
    let mut entries = Vec::from_iter(by_name);
    entries.sort_by(|(_, a), (_, b)| b.iops().total_cmp(&a.iops()));
    let named = |(name, rates): (&str, Rates)| NamedIo {
        name: name.to_owned(),
        claim: None,
        rates: rates.to_api(),
    };
    entries.into_iter().take(limit).map(named).collect()
}
