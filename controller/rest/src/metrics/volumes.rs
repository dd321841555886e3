//! The authenticated page, `/api/v1/metrics`: the volumes, tenants and tenant nodes that the caller may see.

use jiff::Timestamp;
use stor_api::objects::{Counters, Fill, Mirror, MirrorState, ReplicaState, Volume};
use stor_catalogue::node;
use stor_catalogue::volume::{self, VolumeFilter};
use stor_cluster::cluster::Context;
use stor_cluster::operations::mirror;
use stor_decisions::observed::Observations;

use super::definitions as metric;
use super::io::{self, Engine};
use super::page::{Labels, Metric, Page, saturating_sum};
use crate::backup_coverage::{Coverage, last_backup_time};
use crate::problem::Failure;

/// The values of one volume.
#[derive(Debug, Default)]
pub(super) struct VolumeSample<'a> {
    pub(super) labels: Labels<'a>,
    pub(super) size: u64,
    pub(super) allocated: u64,
    pub(super) replicas: u64,
    pub(super) in_sync: u64,
    pub(super) is_healthy: bool,
    pub(super) is_attached: bool,
    pub(super) resync_remaining: u64,
    pub(super) fill: Option<Fill>,
    pub(super) last_backup: Option<Timestamp>,
    pub(super) backup_due: Option<Timestamp>,
    /// The counters of the serving attachment.
    pub(super) counters: Counters,
    pub(super) engines: Vec<Engine<'a>>,
}

impl<'a> VolumeSample<'a> {
    fn new(row: &'a volume::Volume, observed: &'a Observations, coverage: &Coverage) -> Self {
        let volume = coverage.details(row, observed);
        let replicas = &volume.replicas;
        let attachment = volume.attachments.first();
        Self {
            labels: labels(&row.name, row.spec.tenant.as_deref()),
            fill: volume.fill.clone().filter(|_| volume.view_ends.is_none()),
            last_backup: last_backup_time(&volume),
            backup_due: coverage.due(&volume),
            size: volume.size_bytes,
            allocated: saturating_sum(replicas.iter().map(|replica| replica.allocated_bytes)),
            replicas: replicas.len() as u64,
            in_sync: replicas.iter().filter(|replica| replica.in_sync).count() as u64,
            is_healthy: !replicas.is_empty()
                && replicas
                    .iter()
                    .all(|replica| replica.state == ReplicaState::InSync),
            is_attached: attachment.is_some(),
            resync_remaining: resync_remaining(&volume),
            counters: attachment.map_or_default(|attachment| attachment.counters),
            engines: io::engines(row, observed),
        }
    }
}

fn labels<'a>(volume: &'a str, tenant: Option<&'a str>) -> Labels<'a> {
    let mut labels = vec![("volume", volume)];
    labels.extend(tenant.map(|tenant| ("tenant", tenant)));
    labels
}

fn unix_seconds(time: Option<Timestamp>) -> Option<u64> {
    time?.as_second().try_into().ok()
}

pub(super) fn resync_remaining(volume: &Volume) -> u64 {
    saturating_sum(
        volume
            .replicas
            .iter()
            .filter_map(|replica| replica.resync_left_bytes),
    )
}

/// Returns the page for the caller. Cancel-safe.
pub(crate) async fn page(ctx: &Context) -> Result<String, Failure> {
    let mut view = ctx.read_view().await?;
    let which = ctx.tenant().map_or(VolumeFilter::All, VolumeFilter::Tenant);
    let rows = volume::volumes_matching(view.rows(), which).await?;
    let mut nodes = node::nodes(view.rows()).await?;
    nodes.retain(|row| view.may_see(row.tenant.as_ref()));
    let coverage = Coverage::load(&mut view, ctx.tenant(), &rows).await?;
    let mut mirrors = mirror::summaries(&mut view).await?;
    mirrors.retain(|one| view.may_see(one.tenant.as_ref()));
    let mut page = Page::default();
    super::tenants::add_tenants(&mut page, &mut view).await?;
    let observed = view.end();

    let online = nodes.iter().filter_map(|row| {
        let labels = vec![("node", row.name.as_str()), ("tenant", row.tenant.as_deref()?)];
        Some((labels, u64::from(observed.online(&row.name))))
    });
    page.integers(metric::TENANT_NODE_ONLINE, online);
    let volumes: Vec<_> = rows
        .iter()
        .map(|row| VolumeSample::new(row, &observed, &coverage))
        .collect();
    add_volumes(&mut page, &volumes);
    add_mirrors(&mut page, &mirrors);
    Ok(page.into_text())
}

type Value = fn(&VolumeSample<'_>) -> u64;

const INTEGERS: [(Metric, Value); 12] = [
    (metric::SIZE, |volume| volume.size),
    (metric::ALLOCATED, |volume| volume.allocated),
    (metric::VOLUME_REPLICAS, |volume| volume.replicas),
    (metric::IN_SYNC_REPLICAS, |volume| volume.in_sync),
    (metric::HEALTHY, |volume| volume.is_healthy.into()),
    (metric::ATTACHED, |volume| volume.is_attached.into()),
    (metric::VOLUME_RESYNC_REMAINING, |volume| volume.resync_remaining),
    (metric::READS, |volume| volume.counters.reads),
    (metric::READ_BYTES, |volume| volume.counters.read_bytes),
    (metric::WRITES, |volume| volume.counters.writes),
    (metric::WRITTEN_BYTES, |volume| volume.counters.written_bytes),
    (metric::FLUSHES, |volume| volume.counters.flushes),
];

/// How long snapshots paused writes, with the value in microseconds.
const WRITE_PAUSES: [(Metric, Value); 3] = [
    (metric::PAUSE_LAST, |volume| volume.counters.held_last_us),
    (metric::PAUSE_P99, |volume| volume.counters.held_p99_us),
    (metric::PAUSE_LONGEST, |volume| volume.counters.held_longest_us),
];

pub(super) fn add_volumes(page: &mut Page, volumes: &[VolumeSample<'_>]) {
    let samples = |value: Value| {
        volumes
            .iter()
            .map(move |volume| (volume.labels.clone(), value(volume)))
    };
    for (metric, value) in INTEGERS {
        page.integers(metric, samples(value));
    }
    for (metric, microseconds) in WRITE_PAUSES {
        page.durations(metric, samples(microseconds));
    }
    let times = |time: fn(&VolumeSample<'_>) -> Option<Timestamp>| {
        volumes
            .iter()
            .filter_map(move |volume| Some((volume.labels.clone(), unix_seconds(time(volume))?)))
    };
    page.integers(metric::LAST_BACKUP, times(|volume| volume.last_backup));
    page.integers(metric::BACKUP_DUE, times(|volume| volume.backup_due));
    let fills = |value: fn(&Fill) -> Option<u64>| {
        volumes
            .iter()
            .filter_map(move |volume| Some((volume.labels.clone(), value(volume.fill.as_ref()?)?)))
    };
    page.integers(
        metric::FILL_REMAINING,
        fills(|fill| {
            fill.pace
                .map(|_| fill.total_bytes.saturating_sub(fill.done_bytes))
        }),
    );
    page.integers(metric::FILL_RATE, fills(|fill| Some(fill.pace?.bytes_per_second)));
    page.integers(metric::FILL_LEFT, fills(|fill| fill.pace?.seconds_left));
    let engines = volumes
        .iter()
        .flat_map(|volume| volume.engines.iter().map(move |engine| (&volume.labels, engine)));
    io::add(page, engines.collect());
}

pub(super) fn add_mirrors(page: &mut Page, mirrors: &[Mirror]) {
    fn standby(mirror: &Mirror) -> Option<&Mirror> {
        matches!(mirror.state, MirrorState::Syncing | MirrorState::Standby).then_some(mirror)
    }
    let mut add = |metric, value: fn(&Mirror) -> Option<u64>| {
        let samples = mirrors
            .iter()
            .filter_map(|one| Some((labels(&one.name, one.tenant.as_deref()), value(one)?)));
        page.integers(metric, samples);
    };
    add(metric::MIRROR_DATA, |one| {
        unix_seconds(standby(one)?.data_time.as_ref()?.parse().ok())
    });
    add(metric::MIRROR_BEHIND, |one| Some(standby(one)?.behind.into()));
    add(metric::MIRROR_CONFLICT, |one| Some(one.conflict.is_some().into()));
}
