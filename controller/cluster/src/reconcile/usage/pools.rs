//! The space and the I/O of the tenants in the pools. The storage nodes measure both, so no tenant can change them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use jiff::{SignedDuration, Timestamp};
use stor_catalogue::usage::{self, Billed, Holder, IO_SCALE, Key, RecordIo, Space, month_of};
use stor_catalogue::{Action, pool};
use stor_proto::satellite::{StatusKey, UsageRequest, UsageResponse};

use super::{Ledger, PAUSE_FACTOR, add};
use crate::cluster::Cluster;
use crate::reconcile::{Pass, Task, Trigger};

/// The longest time without a command. A report lacks at most this much of an idle cluster's month.
const MAX_SILENCE: SignedDuration = SignedDuration::from_mins(10);
/// Each command delays the next pass by this part of the interval, so that a large cluster adds few entries to the log.
const COMMANDS_PER_INTERVAL: u32 = 30;
const CONCURRENT_REQUESTS: usize = 16;

/// A node and one of its pools.
type Place = (String, String);

/// The task.
pub(in crate::reconcile) struct PoolUsage {
    interval: Duration,
}

impl PoolUsage {
    pub(in crate::reconcile) fn new(cluster: &Cluster) -> Self {
        Self {
            interval: cluster.policy.timeouts.usage_interval,
        }
    }
}

impl Task for PoolUsage {
    fn name(&self) -> &'static str {
        "pool-usage"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(self.interval)
    }

    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async move {
            let Some((mut ledger, mut view)) = Ledger::load(cluster).await? else {
                return Ok(Vec::new());
            };
            let start = Instant::now();
            let volumes = std::mem::take(&mut ledger.volumes);
            let mut lists = in_order(&volumes, usage::holders(view.rows()).await?);
            // A pool that is empty now may have had I/O.
            for pool in pool::pools(view.rows()).await? {
                lists.entry((pool.spec.node, pool.spec.name)).or_default();
            }
            let batches = usage::batches(view.rows()).await?.into_iter();
            let batches = batches.map(|(node, pool, batch)| ((node, pool), batch)).collect();
            let last = usage::last_recorded(view.rows())
                .await?
                .and_then(|time| time.timestamp());
            drop(view);
            let pause = start.elapsed() * PAUSE_FACTOR;

            let measured = ask(cluster, lists, batches).await;
            let keys = volumes
                .iter()
                .filter_map(|one| Some((one.id.as_str(), ledger.key_of(one)?)))
                .collect();
            let mut actions = ledger.record("", space(&volumes, &keys, &measured));
            let busy = measured
                .into_iter()
                .filter(|(.., response)| !response.io.is_empty());
            actions.extend(busy.map(|(place, _, response)| io(&mut ledger, &keys, place, response)));
            let now = Timestamp::now();
            let is_recent =
                |last| now.duration_since(last).abs() < MAX_SILENCE && month_of(last) == month_of(now);
            if actions.is_empty() && !last.is_some_and(is_recent) {
                actions.push(Action::ExtendUsage);
            }
            let (least, commands) = (
                cluster.policy.timeouts.usage_interval,
                actions.len().try_into().unwrap_or(0),
            );
            self.interval = least.max(pause).max(least * commands / COMMANDS_PER_INTERVAL);
            Ok(actions)
        })
    }
}

/// The holders of each pool, in the order in which they pay for a shared block: a volume before its snapshots, and both before
/// the volumes that were made from them. The default trash pays for nothing.
fn in_order(volumes: &[Billed], holders: Vec<Holder>) -> BTreeMap<Place, Vec<StatusKey>> {
    let ranks: HashMap<&str, _> = (0..)
        .zip(volumes)
        .map(|(rank, one)| (one.id.as_str(), (rank, one.is_kept)))
        .collect();
    let mut ranked: Vec<(u32, Holder)> = holders
        .into_iter()
        .filter_map(|holder| {
            let (rank, is_kept) = *ranks.get(holder.volume.as_str())?;
            (is_kept || !holder.snapshot.is_empty()).then_some((rank, holder))
        })
        .collect();
    ranked.sort_by(|(left, one), (right, other)| (left, &one.snapshot).cmp(&(right, &other.snapshot)));
    let mut lists: BTreeMap<Place, Vec<StatusKey>> = BTreeMap::new();
    for (_, holder) in ranked {
        let key = StatusKey {
            volume_id: holder.volume,
            snapshot_id: holder.snapshot,
            replica: holder.replica,
        };
        lists.entry((holder.node, holder.pool)).or_default().push(key);
    }
    lists
}

/// A pool with its holders and the response, which is empty if the node gave none.
type Measured = (Place, Vec<StatusKey>, UsageResponse);

async fn ask(
    cluster: &Cluster,
    lists: BTreeMap<Place, Vec<StatusKey>>,
    mut batches: BTreeMap<Place, String>,
) -> Vec<Measured> {
    let requests = lists.into_iter().map(|(place, holders)| {
        let request = UsageRequest {
            id: 0,
            pool: place.1.clone(),
            holders: holders.clone(),
            recorded_batch: batches.remove(&place).unwrap_or_default(),
        };
        async move {
            let response = cluster.sessions.request(&place.0, request).await;
            (place, holders, response.unwrap_or_default())
        }
    });
    let requests: Vec<_> = requests.collect();
    stream::iter(requests)
        .buffer_unordered(CONCURRENT_REQUESTS)
        .collect()
        .await
}

/// A replica that was not measured counts like the other replicas of its volume or snapshot.
fn space(volumes: &[Billed], keys: &HashMap<&str, Key>, measured: &[Measured]) -> BTreeMap<Key, Space> {
    // The bytes, the measured replicas and all replicas.
    let mut sums: HashMap<(&str, &str), [u64; 3]> = HashMap::new();
    for (_, holders, response) in measured {
        for (index, holder) in (0..).zip(holders) {
            let [bytes, known, all] = sums.entry((&holder.volume_id, &holder.snapshot_id)).or_default();
            *all += 1;
            if let Some(own) = response.bytes.get(&index) {
                (*bytes, *known) = (bytes.saturating_add(*own), *known + 1);
            }
        }
    }
    let kept = volumes.iter().filter(|volume| volume.is_kept);
    let provisioned = kept.map(|volume| (volume.id.as_str(), [volume.size, 0, 0, 0]));
    let used = sums.into_iter().map(|((volume, snapshot), [bytes, known, all])| {
        let bytes = bytes.saturating_mul(all).checked_div(known).unwrap_or(0);
        (
            volume,
            if snapshot.is_empty() {
                [0, bytes, 0, 0]
            } else {
                [0, 0, bytes, 0]
            },
        )
    });
    let mut rows = BTreeMap::new();
    for (volume, amounts) in provisioned.chain(used) {
        if let Some(key) = keys.get(volume) {
            add(&mut rows, key.clone(), amounts);
        }
    }
    rows
}

fn io(
    ledger: &mut Ledger,
    keys: &HashMap<&str, Key>,
    (node, pool): Place,
    response: UsageResponse,
) -> Action {
    let mut rows = BTreeMap::new();
    for one in response.io {
        // The volume may be gone, or belong to another tenant by now.
        let known = keys
            .get(one.volume_id.as_str())
            .filter(|[tenant, ..]| *tenant == one.tenant);
        if let Some(key) = known.cloned().or_else(|| ledger.key(&one.tenant, "", "")) {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the cast saturates"
            )]
            let scaled = |amount: f64| (amount * f64::from(IO_SCALE)).round() as u64;
            add(
                &mut rows,
                key,
                [one.reads, one.read_bytes, one.writes, one.written_bytes].map(scaled),
            );
        }
    }
    Action::RecordIo(RecordIo {
        node,
        pool,
        batch: response.batch,
        rows: rows.into_iter().collect(),
    })
}
