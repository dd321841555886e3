//= docs/dev/replication.md#L4
//! Three pools keep a limit together, whatever the engines send.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_replication::ids::VolumeId;
use stor_replication::pool_queue::{
    Account, Class, Demand, Lane, PoolQueue, Request, Terms, Transfer, divide,
};
use stor_replication::time::Time;
use uuid::Uuid;

const LIMIT: u64 = 300;
const STEP: Duration = Duration::from_millis(5);

/// An engine that keeps `depth` requests in flight. Each goes to all of `pools`.
#[derive(Clone)]
struct Job {
    volume: u128,
    pools: Vec<usize>,
    depth: usize,
    transfer: Transfer,
    class: Class,
}

fn reader(volume: u128, pool: usize) -> Job {
    Job {
        volume,
        pools: vec![pool],
        depth: 8,
        transfer: Transfer::Read,
        class: Class::Client,
    }
}

fn writer(volume: u128) -> Job {
    Job {
        pools: vec![0, 1, 2],
        transfer: Transfer::Write,
        ..reader(volume, 0)
    }
}

fn total(total: [u64; 2]) -> Terms {
    Terms {
        tenant: Some("a".into()),
        total,
        copies: 3,
        ..Terms::default()
    }
}

/// Pools with disks that take no time. The leader's shares arrive a second after the reports.
struct Site {
    pools: Vec<PoolQueue<usize>>,
    now: Time,
    shares: Vec<BTreeMap<Account, [f64; 2]>>,
    has_leader: bool,
    /// The job of each request, and the number of pools that it waits for.
    requests: BTreeMap<usize, (usize, usize)>,
    next: usize,
}

impl Site {
    fn new(terms: &Terms) -> Self {
        let mut pools: Vec<_> = (0..3).map(|_| PoolQueue::new(Time::default())).collect();
        for pool in &mut pools {
            (0..20)
                .for_each(|id| pool.set_terms(Time::default(), VolumeId(Uuid::from_u128(id)), terms.clone()));
        }
        Self {
            pools,
            now: Time::default(),
            shares: vec![BTreeMap::new(); 3],
            has_leader: true,
            requests: BTreeMap::new(),
            next: 0,
        }
    }

    fn lead(&mut self) {
        let mut accounts: BTreeMap<Account, Vec<(usize, [Demand; 2])>> = BTreeMap::new();
        for (index, pool) in self.pools.iter_mut().enumerate() {
            pool.set_shares(self.now, &std::mem::take(&mut self.shares[index]));
            for (account, demands) in pool.demands(self.now) {
                accounts.entry(account).or_default().push((index, demands));
            }
        }
        for (account, pools) in accounts {
            let [requests, bytes] =
                [0, 1].map(|part| divide(&Vec::from_iter(pools.iter().map(|(_, one)| one[part]))));
            for (at, (index, _)) in pools.iter().enumerate() {
                self.shares[*index].insert(account.clone(), [requests[at], bytes[at]]);
            }
        }
    }

    /// Returns the number of requests that have completed.
    fn run(&mut self, jobs: &[Job], seconds: u32) -> u64 {
        let mut completed = 0;
        for _ in 0..200 * seconds {
            self.now = self.now + STEP;
            if self.has_leader && self.now.0.subsec_nanos() == 0 {
                self.lead();
            }
            let mut done = Vec::new();
            for (index, job) in jobs.iter().enumerate() {
                for _ in self.requests.values().filter(|(own, _)| *own == index).count()..job.depth {
                    self.next += 1;
                    self.requests.insert(self.next, (index, job.pools.len()));
                    let request = Request {
                        volume: VolumeId(Uuid::from_u128(job.volume)),
                        class: job.class,
                        lane: Lane::Data,
                        bytes: 4096,
                        is_timed: true,
                        is_client_write: false,
                        transfer: Some(job.transfer),
                    };
                    for pool in &job.pools {
                        if let Some(turn) = self.pools[*pool].submit(self.now, request, || self.next) {
                            self.pools[*pool].finish(self.now, turn);
                            done.push(self.next);
                        }
                    }
                }
            }
            for pool in &mut self.pools {
                while let Some((id, turn)) = pool.start(self.now) {
                    pool.finish(self.now, turn);
                    done.push(id);
                }
            }
            for id in done {
                self.requests.get_mut(&id).unwrap().1 -= 1;
            }
            completed += self.requests.extract_if(.., |_, (_, left)| *left == 0).count() as u64;
        }
        completed
    }

    #[track_caller]
    fn check_rate(&mut self, jobs: &[Job]) {
        self.run(jobs, 8);
        let percent = self.run(jobs, 10) * 10 / LIMIT;
        assert!((93..=107).contains(&percent), "{percent} % of the limit");
    }
}

#[test]
fn tenant_gets_its_total_on_one_volume_and_on_twenty_as_its_load_moves() {
    let spread = |count: u128| (0..count).map(|id| reader(id, usize::try_from(id % 3).unwrap()));
    for terms in [
        total([LIMIT, 0]),
        total([0, LIMIT * 4096]),
        total([LIMIT, 10 * LIMIT * 4096]),
    ] {
        let mut site = Site::new(&terms);
        site.check_rate(&[reader(0, 0)]);
        site.check_rate(&[reader(0, 2)]);
        site.check_rate(&[writer(0)]);
        site.check_rate(&[writer(0), reader(1, 1)]);
        site.check_rate(&spread(20).collect::<Vec<_>>());
        site.check_rate(&(0..20).map(writer).collect::<Vec<_>>());
    }
}

#[test]
fn ceiling_binds_an_engine_that_reads_from_all_replicas() {
    let terms = Terms {
        ceiling: [LIMIT, 0],
        ..total([0, 0])
    };
    Site::new(&terms).check_rate(&[reader(0, 0), reader(0, 1), reader(0, 2)]);
    Site::new(&terms).check_rate(&[writer(0)]);
}

#[test]
fn shares_stay_without_a_leader() {
    let (mut site, jobs) = (Site::new(&total([LIMIT, 0])), [reader(0, 0), reader(1, 1)]);
    site.check_rate(&jobs);
    site.has_leader = false;
    site.check_rate(&jobs);
}

#[test]
fn only_a_real_resync_is_free() {
    let jobs = [Job {
        class: Class::Rebuild,
        ..reader(0, 0)
    }];
    Site::new(&total([LIMIT, 0])).check_rate(&jobs);
    let resyncing = Terms {
        is_resyncing: true,
        ..total([LIMIT, 0])
    };
    assert!(Site::new(&resyncing).run(&jobs, 1) > 5 * LIMIT);
}

#[test]
fn pool_that_only_holds_requests_is_neither_hung_nor_saturated_and_lets_them_go_with_the_limit() {
    let (mut site, jobs) = (Site::new(&total([0, 100])), [reader(0, 0)]);
    assert_eq!(site.run(&jobs, 20), 1);
    let pool = &mut site.pools[0];
    assert_eq!(
        (pool.last_progress(site.now), pool.load(site.now).saturated_for),
        (site.now, Duration::ZERO)
    );
    assert!(pool.next_release().is_some());
    (0..20).for_each(|id| pool.set_terms(site.now, VolumeId(Uuid::from_u128(id)), Terms::default()));
    assert!(site.run(&jobs, 1) > 1000 && site.pools[0].demands(site.now).is_empty());
}

#[test]
fn snapshot_drains_its_volume_on_credit_and_an_engine_gains_nothing_by_asking_again() {
    let (mut site, job) = (
        Site::new(&total([LIMIT, 0])),
        Job {
            depth: 900,
            ..reader(0, 0)
        },
    );
    site.run(std::slice::from_ref(&job), 8);
    let hurry = |site: &mut Site| site.pools[0].hurry(site.now, VolumeId::default());
    hurry(&mut site);
    assert!(site.run(&[], 1) > 890 && site.requests.is_empty());
    let mut completed = 0;
    for _ in 0..20 {
        hurry(&mut site);
        completed += site.run(std::slice::from_ref(&job), 1);
    }
    assert!(completed < 22 * LIMIT, "{completed}");
}
