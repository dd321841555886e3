//! A pool's part of the limits on volumes and tenants (L4). A request passes them before it joins the queue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::{Class, Request, Transfer, Waiting};
use crate::ids::VolumeId;
use crate::time::Time;

/// The seconds by which clients may run ahead of a share.
const BURST: f64 = 0.25;
/// The requests and the bytes by which a volume may overdraw a share while a snapshot waits for its writes, and for how long.
const OVERDRAFT: ([f64; 2], Duration) = ([1024.0, 134_217_728.0], Duration::from_secs(5));
/// The shortest time over which a demand is measured. A node reports once per second.
const PERIOD: Duration = Duration::from_millis(800);
/// The demand of a volume is reported for this long after its last request.
const MEMORY: Duration = Duration::from_secs(30);
/// The shortest time for which a held request lets the driver sleep.
const MIN_DELAY: f64 = 0.001;

/// A limit on requests per second, and one on bytes per second. 0 is no limit.
pub type Limit = [u64; 2];

/// What the catalogue says about a volume's use of its pools.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Terms {
    /// Its tenant. The volumes without one share the disk like one tenant.
    pub tenant: Option<Arc<str>>,
    /// The limit on the sum of that tenant's volumes.
    pub total: Limit,
    /// The limit on this volume.
    pub ceiling: Limit,
    /// The number of replicas that get each write.
    pub copies: u32,
    /// Whether a replica is out of sync. Otherwise, what an engine calls a resync counts like any request.
    pub is_resyncing: bool,
}

/// What a limit applies to, in the order in which a request passes them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Account {
    /// The ceiling of a volume.
    Volume(VolumeId),
    /// The total of a tenant.
    Tenant(Arc<str>),
}

/// What a pool has lately been asked for, of the requests or the bytes of one account.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Demand {
    /// The limit per second for all pools together; 0 if there is none.
    pub limit: f64,
    /// What has passed per second.
    pub used: f64,
    /// Whether requests have waited for this limit most of the time.
    pub is_held: bool,
}

/// The requests and the bytes that each volume of a tenant has read, and those that it has written.
pub type Counts = BTreeMap<(VolumeId, Arc<str>), [[f64; 2]; 2]>;

/// The requests or the bytes of one account.
#[derive(Debug, Default)]
struct Bucket {
    /// The pool's part of the limit. Until the leader has divided that, the pool has all of it.
    share: Option<f64>,
    /// What has passed beyond the share.
    debt: f64,
    /// The amount and the seconds of waiting since `demand` was measured.
    passed: f64,
    held: f64,
    demand: Demand,
}

impl Bucket {
    fn rate(&self) -> f64 {
        self.share.unwrap_or(self.demand.limit)
    }

    /// The seconds until the next request may pass.
    fn delay(&self) -> f64 {
        if self.demand.limit > 0.0 {
            self.debt / self.rate() - BURST
        } else {
            0.0
        }
    }
}

#[derive(Debug)]
struct Gate<T> {
    buckets: [Bucket; 2],
    waiting: VecDeque<Waiting<T>>,
    /// The number of volumes whose terms name it.
    users: usize,
    advanced: Time,
    measured: Time,
    used: Option<Time>,
}

impl<T> Gate<T> {
    fn advance(&mut self, now: Time) {
        let seconds = now.since(self.advanced).as_secs_f64();
        self.advanced = self.advanced.max(now);
        for bucket in &mut self.buckets {
            if !self.waiting.is_empty() {
                bucket.held += bucket.delay().clamp(0.0, seconds);
            }
            bucket.debt = (bucket.debt - bucket.rate() * seconds).max(0.0);
        }
    }

    fn delay(&self) -> f64 {
        self.buckets.iter().map(Bucket::delay).fold(0.0, f64::max)
    }

    fn allows_overdraft(&self) -> bool {
        self.buckets
            .iter()
            .zip(OVERDRAFT.0)
            .all(|(bucket, most)| bucket.debt <= bucket.rate() * BURST + most)
    }

    fn charge(&mut self, amounts: [f64; 2]) {
        self.used = Some(self.advanced);
        for (bucket, amount) in self.buckets.iter_mut().zip(amounts) {
            bucket.passed += amount;
            bucket.debt += if bucket.demand.limit > 0.0 { amount } else { 0.0 };
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "a rate need not be exact")]
fn real(number: u64) -> f64 {
    number as f64
}

impl Terms {
    fn accounts(&self, volume: VolumeId) -> impl Iterator<Item = (Account, Limit)> + use<> {
        let tenant = self
            .tenant
            .clone()
            .map(|name| (Account::Tenant(name), self.total));
        [(Account::Volume(volume), self.ceiling)]
            .into_iter()
            .chain(tenant)
            .filter(|(_, limit)| *limit != Limit::default())
    }

    /// What a request counts for. Each replica counts its part of a write, so that the sum is what the client has sent.
    //= docs/dev/replication.md#L4
    fn amounts(&self, request: &Request) -> Option<[f64; 2]> {
        let is_resync = request.class == Class::Rebuild && (self.is_resyncing || mutation!(AnyResyncIsFree));
        let copies = match request
            .transfer
            .filter(|_| request.class != Class::Spare && !is_resync)?
        {
            Transfer::Write if !mutation!(WriteCountsOnEachReplica) => f64::from(self.copies.max(1)),
            Transfer::Read | Transfer::Write => 1.0,
        };
        Some([1.0 / copies, real(request.bytes) / copies])
    }
}

/// The terms of a pool's volumes, and the requests that their limits hold.
#[derive(Debug)]
pub(super) struct Limits<T> {
    terms: BTreeMap<VolumeId, Terms>,
    gates: BTreeMap<Account, Gate<T>>,
    /// The accounts that hold requests.
    holding: BTreeSet<Account>,
    /// Until when each volume may overdraw.
    hurried: BTreeMap<VolumeId, Time>,
    /// The requests that have passed all their limits after a wait.
    pub(super) released: VecDeque<Waiting<T>>,
    pub(super) counts: Counts,
}

impl<T> Limits<T> {
    pub(super) fn new() -> Self {
        Self {
            terms: BTreeMap::new(),
            gates: BTreeMap::new(),
            holding: BTreeSet::new(),
            hurried: BTreeMap::new(),
            released: VecDeque::new(),
            counts: Counts::new(),
        }
    }

    pub(super) fn tenant(&self, volume: VolumeId) -> Option<Arc<str>> {
        self.terms.get(&volume)?.tenant.clone()
    }

    pub(super) fn set_terms(&mut self, now: Time, volume: VolumeId, terms: Terms) {
        for (account, limit) in terms.accounts(volume) {
            let gate = self.gates.entry(account).or_insert_with(|| Gate {
                buckets: Default::default(),
                waiting: VecDeque::new(),
                users: 0,
                advanced: now,
                measured: now,
                used: None,
            });
            gate.advance(now);
            gate.users += 1;
            for (bucket, limit) in gate.buckets.iter_mut().zip(limit.map(real)) {
                let factor = limit / std::mem::replace(&mut bucket.demand.limit, limit);
                bucket.share = bucket
                    .share
                    .map(|share| share * factor)
                    .filter(|share| share.is_normal());
            }
        }
        let old = if terms == Terms::default() {
            self.terms.remove(&volume)
        } else {
            self.terms.insert(volume, terms)
        };
        for (account, _) in old.unwrap_or_default().accounts(volume) {
            self.gates
                .entry(account.clone())
                .and_modify(|gate| gate.users -= 1);
            let unused = self
                .gates
                .extract_if(&account..=&account, |_, gate| gate.users == 0);
            self.released.extend(unused.flat_map(|(_, gate)| gate.waiting));
        }
    }

    pub(super) fn set_shares(&mut self, now: Time, shares: &BTreeMap<Account, [f64; 2]>) {
        for (account, gate) in &mut self.gates {
            gate.advance(now);
            for (bucket, share) in gate
                .buckets
                .iter_mut()
                .zip(shares.get(account).copied().unwrap_or_default())
            {
                bucket.share = Some(share).filter(|share| share.is_normal() && *share > 0.0);
            }
        }
    }

    /// Adds a request to the usage of its tenant, by the rule of the limits.
    pub(super) fn count(&mut self, request: &Request) {
        if let Some(terms) = self.terms.get(&request.volume)
            && let Some((tenant, amounts)) = terms.tenant.as_ref().zip(terms.amounts(request))
        {
            let [read, written] = self
                .counts
                .entry((request.volume, Arc::clone(tenant)))
                .or_default();
            let sums = if request.transfer == Some(Transfer::Read) {
                read
            } else {
                written
            };
            for (sum, amount) in sums.iter_mut().zip(amounts) {
                *sum += amount;
            }
        }
    }

    /// Charges a request to its accounts after `passed`, and returns the first that must hold it.
    pub(super) fn pass(&mut self, now: Time, request: &Request, passed: Option<&Account>) -> Option<Account> {
        if self.gates.is_empty() {
            return None;
        }
        let terms = self.terms.get(&request.volume)?;
        let amounts = terms.amounts(request)?;
        for (account, _) in terms
            .accounts(request.volume)
            .filter(|(account, _)| Some(account) > passed)
        {
            let gate = self.gates.get_mut(&account)?;
            gate.advance(now);
            let overdraws = self
                .hurried
                .get(&request.volume)
                .is_some_and(|until| now < *until)
                && gate.allows_overdraft();
            if !overdraws && (!gate.waiting.is_empty() || gate.delay() > 0.0) {
                return Some(account);
            }
            gate.charge(amounts);
        }
        None
    }

    pub(super) fn hold(&mut self, account: Account, waiting: Waiting<T>) {
        match self.gates.get_mut(&account) {
            Some(gate) => gate.waiting.push_back(waiting),
            None => self.released.push_back(waiting),
        }
        self.holding.insert(account);
    }

    /// Lets a volume's requests pass on credit, which its accounts pay back afterwards.
    pub(super) fn hurry(&mut self, now: Time, volume: VolumeId) {
        self.hurried.retain(|_, until| now < *until);
        self.hurried.insert(volume, now + OVERDRAFT.1);
        let accounts: Vec<_> = self
            .terms
            .get(&volume)
            .into_iter()
            .flat_map(|terms| terms.accounts(volume))
            .collect();
        let mut passed = None;
        for (account, _) in accounts {
            let Some(gate) = self.gates.get_mut(&account) else {
                continue;
            };
            let (own, others): (VecDeque<_>, _) = gate
                .waiting
                .drain(..)
                .partition(|one| one.request.volume == volume);
            gate.waiting = others;
            for waiting in own {
                self.move_on(now, waiting, passed.as_ref());
            }
            passed = Some(account);
        }
    }

    fn move_on(&mut self, now: Time, waiting: Waiting<T>, passed: Option<&Account>) {
        match self.pass(now, &waiting.request, passed) {
            Some(next) => self.hold(next, waiting),
            None => self.released.push_back(waiting),
        }
    }

    /// Moves on the requests whose time has come.
    pub(super) fn release(&mut self, now: Time) {
        for account in std::mem::take(&mut self.holding) {
            while let Some(gate) = self.gates.get_mut(&account) {
                gate.advance(now);
                let is_open = gate.delay() <= 0.0;
                let Some(waiting) = gate.waiting.pop_front_if(|_| is_open) else {
                    self.holding.extend((!gate.waiting.is_empty()).then_some(account));
                    break;
                };
                let terms = self.terms.get(&waiting.request.volume);
                gate.charge(
                    terms
                        .and_then(|terms| terms.amounts(&waiting.request))
                        .unwrap_or_default(),
                );
                self.move_on(now, waiting, Some(&account));
            }
        }
    }

    pub(super) fn next_release(&self) -> Option<Time> {
        let gates = self.holding.iter().filter_map(|account| self.gates.get(account));
        gates
            .map(|gate| gate.advanced + Duration::from_secs_f64(gate.delay().clamp(MIN_DELAY, 1.0)))
            .min()
    }

    pub(super) fn demands(&mut self, now: Time) -> Vec<(Account, [Demand; 2])> {
        let demand = |(account, gate): (&Account, &mut Gate<T>)| {
            gate.advance(now);
            if now.since(gate.measured) >= PERIOD {
                let seconds = now
                    .since(std::mem::replace(&mut gate.measured, now))
                    .as_secs_f64();
                for bucket in &mut gate.buckets {
                    bucket.demand.used = std::mem::take(&mut bucket.passed) / seconds;
                    bucket.demand.is_held = std::mem::take(&mut bucket.held) > seconds / 2.0;
                }
            }
            let is_recent = gate.used.is_some_and(|at| now < at + MEMORY) || !gate.waiting.is_empty();
            (is_recent || matches!(account, Account::Tenant(_))).then(|| {
                (
                    account.clone(),
                    gate.buckets.each_ref().map(|bucket| bucket.demand),
                )
            })
        };
        self.gates.iter_mut().filter_map(demand).collect()
    }
}

/// Divides a limit among the pools that report a demand for it. Returns their shares, which are 0 if there is no limit.
//= docs/dev/replication.md#L4
pub fn divide(demands: &[Demand]) -> Vec<f64> {
    let (limit, count) = (
        demands.iter().map(|one| one.limit).fold(0.0, f64::max),
        real(demands.len() as u64),
    );
    let wish = |one: &Demand| {
        if one.is_held && !mutation!(SharesIgnoreDemand) {
            (2.0 * one.used).max(limit / count)
        } else {
            one.used
        }
    };
    let mut wishes: Vec<f64> = demands.iter().map(wish).collect();
    wishes.sort_by(f64::total_cmp);
    // The small wishes are granted, and the others get equal parts of the rest.
    let (mut rest, mut others, mut most) = (limit, count, 0.0);
    for wish in wishes {
        most = wish.min(rest / others);
        (rest, others) = (rest - most, others - 1.0);
    }
    // A pool that is not held gets room to grow. It does not use that, so the sum may exceed the limit.
    let share = |one: &Demand| {
        let granted = wish(one).min(most) + rest / count;
        if one.is_held {
            granted
        } else {
            1.05 * granted + limit / (50.0 * count)
        }
    };
    demands.iter().map(share).collect()
}
