//= docs/dev/replication.md#L3
//! A pool's queue keeps its disk busy, and shares it among volumes and background work.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_replication::ids::VolumeId;
use stor_replication::pool_queue::{Class, Lane, PoolQueue, Request, STALL_INTERVAL, Terms, Turn};
use stor_replication::time::Time;
use uuid::Uuid;

const MS: Duration = Duration::from_millis(1);
const HARD_DISK: Duration = Duration::from_micros(6667);

/// A user of the disk with a fixed number of requests in flight.
#[derive(Clone, Copy)]
struct Job {
    class: Class,
    bytes: u64,
    depth: usize,
    /// Its requests never complete.
    hangs: bool,
    tenant: Option<&'static str>,
}

fn job(class: Class, bytes: u64, depth: usize) -> Job {
    Job {
        class,
        bytes,
        depth,
        hangs: false,
        tenant: None,
    }
}

fn client(depth: usize) -> Job {
    job(Class::Client, 4096, depth)
}

fn volume(index: usize) -> VolumeId {
    VolumeId(Uuid::from_u128(index as u128 + 1))
}

/// A disk that starts one request per `interval`, in order, and completes it after `latency`. Each job has its own
/// volume.
struct Disk {
    queue: PoolQueue<(usize, Time)>,
    jobs: Vec<Job>,
    interval: Duration,
    latency: Duration,
    now: Time,
    busy_until: Time,
    running: BTreeMap<Time, (usize, Time, Turn)>,
    completed: Vec<u32>,
    longest: Vec<Duration>,
}

impl Disk {
    /// Returns the results of `length` after a warm-up of the same length.
    fn run(interval: Duration, latency: Duration, jobs: &[Job], length: Duration) -> Self {
        let mut disk = Self {
            queue: PoolQueue::new(Time::default()),
            jobs: jobs.to_vec(),
            interval,
            latency,
            now: Time::default(),
            busy_until: Time::default(),
            running: BTreeMap::new(),
            completed: Vec::new(),
            longest: Vec::new(),
        };
        for (index, job) in jobs.iter().enumerate() {
            let terms = Terms {
                tenant: job.tenant.map(Into::into),
                ..Terms::default()
            };
            disk.queue.set_terms(disk.now, volume(index), terms);
            (0..job.depth).for_each(|_| disk.submit(index));
        }
        for end in [length, 2 * length] {
            (disk.completed, disk.longest) = (vec![0; jobs.len()], vec![Duration::ZERO; jobs.len()]);
            while disk.now.0 < end {
                disk.step();
            }
        }
        disk
    }

    fn hard_disk(jobs: &[Job]) -> Self {
        Self::run(HARD_DISK, Duration::ZERO, jobs, Duration::from_secs(20))
    }

    fn submit(&mut self, index: usize) {
        let request = Request {
            volume: volume(index),
            class: self.jobs[index].class,
            lane: Lane::Data,
            bytes: self.jobs[index].bytes,
            is_timed: true,
            is_client_write: self.jobs[index].class == Class::Client,
            transfer: None,
        };
        let now = self.now;
        if let Some(turn) = self.queue.submit(now, request, || (index, now)) {
            self.begin(index, now, turn);
        }
    }

    fn begin(&mut self, index: usize, submitted: Time, turn: Turn) {
        if !self.jobs[index].hangs {
            self.busy_until = self.busy_until.max(self.now) + self.interval;
            self.running
                .insert(self.busy_until + self.latency, (index, submitted, turn));
        }
    }

    fn step(&mut self) {
        self.now = self.now + STALL_INTERVAL;
        if let Some(next) = self.running.first_entry().filter(|next| *next.key() <= self.now) {
            let (at, (index, submitted, turn)) = next.remove_entry();
            self.now = at;
            self.queue.finish(at, turn);
            self.completed[index] += 1;
            self.longest[index] = self.longest[index].max(at.since(submitted));
            self.submit(index);
        }
        while let Some(((index, submitted), turn)) = self.queue.start(self.now) {
            self.begin(index, submitted, turn);
        }
    }

    /// The share of the requests that the jobs of `class` have completed, in percent.
    fn share(&self, class: Class) -> u32 {
        let of_class = self
            .jobs
            .iter()
            .zip(&self.completed)
            .filter(|(job, _)| job.class == class);
        100 * of_class.map(|(_, completed)| completed).sum::<u32>() / self.completed.iter().sum::<u32>()
    }
}

#[test]
fn busy_volumes_share_a_hard_disk_evenly_whatever_their_depths() {
    let disk = Disk::hard_disk(&[client(256), client(64), client(16), client(4)]);
    assert!(
        disk.completed.iter().all(|count| (740..760).contains(count)),
        "{:?}",
        disk.completed
    );
    assert!((6..14).contains(&disk.running.len()), "{}", disk.running.len());
}

#[test]
fn tenant_with_one_volume_gets_as_much_as_one_with_twenty() {
    let of = |tenant| Job {
        tenant: Some(tenant),
        ..client(16)
    };
    let mut jobs = vec![of("many"); 20];
    jobs.push(of("one"));
    let completed = Disk::hard_disk(&jobs).completed;
    assert!(
        (1480..1520).contains(&completed[20]) && completed[..20].iter().all(|count| (70..80).contains(count)),
        "{completed:?}"
    );
}

#[test]
fn quiet_volume_does_not_wait_behind_the_backlog() {
    let mut jobs = vec![client(256); 8];
    jobs.push(client(1));
    let longest = Disk::hard_disk(&jobs).longest[8];
    assert!(longest < 120 * MS, "{longest:?}");
}

#[test]
fn fast_disk_and_slow_parallel_disk_get_their_deep_queues() {
    let jobs = [client(256), client(256)];
    let fast = Disk::run(MS / 200, MS / 10, &jobs, 100 * MS);
    let parallel = Disk::run(MS / 20, 150 * MS, &jobs, Duration::from_secs(20));
    assert_eq!((fast.running.len(), parallel.running.len()), (512, 512));
}

#[test]
fn background_work_yields_but_a_rebuild_keeps_a_fifth() {
    let (rebuild, spare) = (job(Class::Rebuild, 256 << 10, 4), job(Class::Spare, 256 << 10, 4));
    for (clients, rebuilds) in [(1, 20), (20, 1)] {
        let disk =
            Disk::hard_disk(&[vec![client(32); clients], vec![rebuild; rebuilds], vec![spare; 5]].concat());
        let shares = [Class::Client, Class::Rebuild, Class::Spare].map(|class| disk.share(class));
        assert!(shares[0] >= 65 && shares[1] >= 20 && shares[2] >= 5, "{shares:?}");
    }
    assert!(Disk::hard_disk(&[spare]).completed[0] >= 2990);
}

#[test]
fn requests_that_hang_do_not_block_other_volumes() {
    let hung = Job {
        hangs: true,
        ..client(200)
    };
    let disk = Disk::run(MS / 10, Duration::ZERO, &[hung, client(1)], 500 * MS);
    assert!(disk.completed[1] > 4000, "{:?}", disk.completed);
}

#[test]
fn queue_of_a_very_slow_disk_stays_in_front_of_it() {
    let mut disk = Disk::run(250 * MS, Duration::ZERO, &[client(256)], Duration::from_mins(5));
    assert!(disk.running.len() < 6, "{}", disk.running.len());
    assert!(!disk.queue.load(disk.now).saturated_for.is_zero());
}

#[test]
fn service_time_leaves_out_the_wait_for_a_turn() {
    let service_time = |disk: Disk, node_rate| disk.queue.service_time(disk.now, node_rate);
    let busy = [client(256); 4];
    let sound = service_time(Disk::hard_disk(&busy), 0).unwrap();
    let slow = Disk::run(100 * MS, Duration::ZERO, &busy, Duration::from_mins(1));
    let slow = service_time(slow, 0).unwrap();
    assert!(sound < 100 * MS && slow > 200 * MS, "{sound:?}, {slow:?}");

    let quiet = || Disk::hard_disk(&[client(1)]);
    assert_eq!(service_time(quiet(), 0), None);
    assert!(service_time(quiet(), 100 << 20).is_some_and(|time| time < 10 * MS));
}

#[test]
fn load_names_the_busiest_volumes_of_a_saturated_pool() {
    let mut disk = Disk::hard_disk(&[
        client(1),
        job(Class::Client, 4096, 30),
        job(Class::Rebuild, 4096, 9),
    ]);
    let load = disk.queue.load(disk.now).clone();
    assert_eq!(load.busiest, [volume(1), volume(0)]);
    assert!(
        load.saturated_for.as_secs() >= 30 && (38.0..42.0).contains(&load.queue),
        "{load:?}"
    );
    assert!((250 * MS..290 * MS).contains(&load.latency), "{load:?}");
    assert!((145..155).contains(&(load.rate / 4096)), "{load:?}");

    let mut disk = Disk::hard_disk(&[job(Class::Rebuild, 4096, 100)]);
    assert!(disk.queue.load(disk.now).saturated_for.is_zero());
}
