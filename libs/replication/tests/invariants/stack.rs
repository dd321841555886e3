//! [`Stack`]: a real engine with real replicas and simulated disks. Everything completes at once and in order.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use stor_replication::checksum::Mode;
use stor_replication::engine::{self, Engine, IoError, LinkId, Request, Start};
use stor_replication::extents::Extent;
use stor_replication::ids::{ConnId, Epoch, IoId, ReplicaId, ScrubRun};
use stor_replication::metadata_format::{PAGE, PageId, Superblock, encode_page};
use stor_replication::range::ByteRange;
use stor_replication::replica::{
    CacheBudget, ChecksumStatus, Command, DiskAction, DiskError, Event, Replica,
};
use stor_replication::scrub::ScrubTask;
use stor_replication::time::Time;
use stor_replication::volume_row::{VolumeRow, decide};
use stor_replication::wire::Kind;

use super::bench::{A, LINEAGE, SIZE, VOLUME, at, authorised, cache, row};
use crate::simulation::disk::{Data, Disk};
use crate::simulation::rng::Rng;

pub(crate) struct Node {
    pub(crate) disk: Disk,
    pub(crate) replica: Option<Replica<Data>>,
    /// The damage disappears after the next read.
    pub(crate) damage_is_transient: bool,
    boot: u128,
    link: LinkId,
}

enum Queued {
    Engine(engine::Event<Data>),
    Replica(ReplicaId, Event<Data>),
}

pub(crate) struct Stack {
    pub(crate) engine: Engine<Data>,
    pub(crate) row: VolumeRow,
    nodes: BTreeMap<ReplicaId, Node>,
    now: Time,
    queue: VecDeque<Queued>,
    result: Option<Result<Option<Data>, IoError>>,
    /// The result of the last request for extents.
    pub(crate) extents: Vec<Extent>,
    next_id: u64,
    /// The number of surveys that the engine has asked for.
    pub(crate) surveys: u64,
    /// Resyncs wait in the queue of their node (G5).
    pub(crate) withholds_resync_slots: bool,
}

impl Stack {
    /// Starts a volume whose reads go to A.
    pub(crate) fn new(members: &[ReplicaId], checksums: Mode) -> Self {
        Self::with_size(members, checksums, SIZE)
    }

    pub(crate) fn with_size(members: &[ReplicaId], checksums: Mode, size: u64) -> Self {
        let node = |id: &ReplicaId| {
            let mut disk = Disk::new(VOLUME, *id, size, 0);
            let superblock = Superblock {
                checksums,
                ..Superblock::fresh(size, LINEAGE, cache(1), Some(*id))
            };
            disk.put_page(
                0,
                encode_page(PageId::Superblock, VOLUME, *id, 0, &superblock.encode()).to_vec(),
            );
            (
                *id,
                Node {
                    disk,
                    replica: None,
                    damage_is_transient: false,
                    boot: 1,
                    link: LinkId(0),
                },
            )
        };
        let row = VolumeRow {
            size,
            ..row(members, &[], 1)
        };
        let mut stack = Self {
            engine: engine(at(0), &row),
            row,
            nodes: members.iter().map(node).collect(),
            now: at(0),
            queue: VecDeque::new(),
            result: None,
            extents: Vec::new(),
            next_id: 0,
            surveys: 0,
            withholds_resync_slots: false,
        };
        for id in members {
            stack.restart(*id);
        }
        stack.run(200);
        stack
    }

    pub(crate) fn node(&mut self, id: ReplicaId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    pub(crate) fn status(&self, id: ReplicaId) -> ChecksumStatus {
        self.nodes[&id].replica.as_ref().unwrap().checksum_status()
    }

    pub(crate) fn damage(&mut self, id: ReplicaId, sector: u64, content: u64) {
        self.node(id).disk.damage.insert(sector, content);
    }

    /// Returns what each disk gives for a sector.
    pub(crate) fn on_disks(&self, sector: u64) -> Vec<u64> {
        self.nodes.values().map(|node| node.disk.read(sector)).collect()
    }

    /// Closes a replica in good order. The engine has not noticed when that ends.
    pub(crate) fn close(&mut self, id: ReplicaId) {
        let conn = ConnId(self.node(id).link.0);
        self.tell(id, Event::Disconnected { conn });
        self.tell(id, Event::Closing);
        while let Some(next) = self.queue.pop_front() {
            if let Queued::Replica(id, event) = next {
                self.step_replica(id, event);
            }
        }
    }

    pub(crate) fn kill(&mut self, replica: ReplicaId) {
        self.node(replica).replica = None;
        let link = self.node(replica).link;
        self.tell_engine(engine::Event::Lost { replica, link });
    }

    pub(crate) fn restart(&mut self, id: ReplicaId) {
        self.kill(id);
        let (now, node) = (self.now, self.node(id));
        let mut read = |offset, len| Ok::<_, Infallible>(node.disk.read_meta(offset, len));
        let mut replica = Replica::load(VOLUME, id, cache(node.boot), now, &mut read).unwrap();
        let budget = CacheBudget::new(CacheBudget::DEFAULT_BYTES);
        budget.allow_log(true);
        replica.set_cache_budget(budget);
        node.replica = Some(replica);
    }

    /// Restarts a replica without its unflushed writes.
    pub(crate) fn cut_power(&mut self, id: ReplicaId) {
        self.node(id).disk.blocks.lose_cache(|_| 0);
        self.node(id).boot += 1;
        self.restart(id);
    }

    pub(crate) fn crash_engine(&mut self) {
        self.queue.clear();
        self.row.view.epoch = Epoch(self.row.view.epoch.0 + 1);
        self.row.clean_before = false;
        self.engine = engine(self.now, &self.row);
        self.run(2000);
    }

    pub(crate) fn tell(&mut self, id: ReplicaId, event: Event<Data>) {
        self.queue.push_back(Queued::Replica(id, event));
    }

    fn tell_engine(&mut self, event: engine::Event<Data>) {
        self.queue.push_back(Queued::Engine(event));
    }

    /// Submits a request without waiting for it.
    pub(crate) fn begin(&mut self, request: Request<Data>) {
        self.next_id += 1;
        self.tell_engine(engine::Event::Submit {
            io: IoId(self.next_id),
            request,
        });
    }

    pub(crate) fn submit(&mut self, request: Request<Data>) -> Result<Option<Data>, IoError> {
        self.begin(request);
        let result = (0..500).find_map(|_| {
            self.run(10);
            self.result.take()
        });
        result.expect("the request completes")
    }

    pub(crate) fn write(&mut self, sector: u64, contents: &[u64]) {
        let range = ByteRange::new(sector * 4096, contents.len() as u64 * 4096);
        let data = Data {
            epoch: Epoch(0),
            blocks: contents.into(),
        };
        self.submit(Request::Write {
            range,
            data,
            fua: false,
        })
        .unwrap();
    }

    pub(crate) fn read(&mut self, sector: u64, count: u64) -> Result<Vec<u64>, IoError> {
        let data = self.submit(Request::Read(ByteRange::new(sector * 4096, count * 4096)))?;
        Ok(data.unwrap().blocks.to_vec())
    }

    pub(crate) fn scrub(&mut self, prefer: Option<ReplicaId>, accept: bool) {
        self.next_id += 1;
        let run = ScrubRun(self.next_id);
        let task = ScrubTask {
            run,
            from: 0,
            reports: 0,
            found: 0,
            rate: 1 << 30,
            repair: true,
            prefer,
            accept,
        };
        self.tell_engine(engine::Event::Scrub(Some(task)));
        self.settle();
        assert_eq!(self.engine.scrub(), None);
    }

    /// Runs until the dirty regions are clean.
    pub(crate) fn settle(&mut self) {
        self.run(20_000);
    }

    pub(crate) fn run(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.now = self.now + Duration::from_millis(10);
            if self.engine.deadline() <= self.now {
                self.tell_engine(engine::Event::Tick);
            }
            for (id, node) in &self.nodes {
                if node
                    .replica
                    .as_ref()
                    .and_then(Replica::deadline)
                    .is_some_and(|due| due <= self.now)
                {
                    self.queue.push_back(Queued::Replica(*id, Event::Tick));
                }
            }
            while let Some(next) = self.queue.pop_front() {
                match next {
                    Queued::Engine(event) => self.step_engine(event),
                    Queued::Replica(id, event) => self.step_replica(id, event),
                }
            }
        }
    }

    fn step_engine(&mut self, event: engine::Event<Data>) {
        let mut out = Vec::new();
        self.engine.step(self.now, event, &mut out);
        for command in out {
            match command {
                engine::Command::Connect { replica, link } if self.nodes[&replica].replica.is_some() => {
                    self.node(replica).link = link;
                    self.tell_engine(engine::Event::Connected { replica, link });
                }
                engine::Command::Connect { replica, link } => {
                    self.tell_engine(engine::Event::Lost { replica, link });
                }
                engine::Command::Disconnect { replica, link } => {
                    self.tell(replica, Event::Disconnected { conn: ConnId(link.0) });
                }
                engine::Command::Send {
                    replica,
                    link,
                    header,
                    body,
                } => {
                    self.surveys += u64::from(header.kind == Kind::Survey);
                    let (conn, authorised) = (ConnId(link.0), authorised(VOLUME, header.view.epoch));
                    let event = match header.kind {
                        Kind::Open => Event::Open {
                            conn,
                            header,
                            authorised,
                        },
                        _ => Event::Request { conn, header, body },
                    };
                    self.tell(replica, event);
                }
                engine::Command::Propose { proposal, change } => {
                    let rejection = decide(&self.row, &change).map(|row| self.row = row).err();
                    self.tell_engine(engine::Event::Outcome {
                        proposal,
                        row: self.row.clone(),
                        rejection,
                    });
                }
                engine::Command::Complete { result, .. } => self.result = Some(result),
                engine::Command::CompleteExtents { extents, .. } => {
                    (self.result, self.extents) = (Some(Ok(None)), extents);
                }
                engine::Command::StateChanged => {}
            }
        }
    }

    fn step_replica(&mut self, replica: ReplicaId, event: Event<Data>) {
        let (now, mut out) = (self.now, Vec::new());
        if let Some(replica) = &mut self.node(replica).replica {
            replica.step(now, event, &mut out);
        }
        for command in out {
            if let Command::Reply {
                conn,
                mut header,
                body,
            } = command
            {
                header.offset += u64::from(self.withholds_resync_slots && header.kind == Kind::Ping);
                self.tell_engine(engine::Event::Response {
                    replica,
                    link: LinkId(conn.0),
                    header,
                    body,
                });
            } else if let Some(event) = self.node(replica).execute(command) {
                self.tell(replica, event);
            }
        }
    }
}

impl Node {
    fn execute(&mut self, command: Command<Data>) -> Option<Event<Data>> {
        let (disk, rng) = (&mut self.disk, &mut Rng::new(1));
        Some(match command {
            Command::StoreTable(_) if disk.full => Event::TableStored {
                result: Err(DiskError::NoSpace),
            },
            Command::StorePages(ref pages) | Command::StoreTable(ref pages) => {
                for page in pages {
                    disk.put_page(page.offset, page.page.to_vec());
                }
                match command {
                    Command::StoreTable(_) => Event::TableStored { result: Ok(()) },
                    _ => Event::PagesStored { result: Ok(()) },
                }
            }
            Command::ReadTable { index, count } => Event::TableRead {
                index,
                bytes: disk.read_meta(PageId::Table(index).offset(false), count * PAGE),
            },
            Command::Disk {
                op,
                action: DiskAction::Extents { range },
            } => Event::ExtentsFound {
                op,
                extents: disk.extents(rng, range),
            },
            Command::Disk {
                op,
                action: DiskAction::Digest { range },
            } => {
                let digests = disk.digests(rng, range);
                Event::Digested {
                    op,
                    checksums: disk.checksums(range, &digests),
                    digests: Some(digests),
                }
            }
            Command::Disk { op, action } => {
                disk.begin(op, action);
                let running = disk.running.remove(&op)?;
                let result = disk.finish(rng, &running);
                disk.damage.retain(|_, _| !self.damage_is_transient);
                Event::DiskDone { op, result }
            }
            Command::Reply { .. }
            | Command::Drop { .. }
            | Command::CheckFreeSpace
            | Command::Fetch(_)
            | Command::PieceDone { .. } => return None,
        })
    }
}

fn engine(now: Time, row: &VolumeRow) -> Engine<Data> {
    Engine::new(
        now,
        Start {
            row: row.clone(),
            inherited_client: false,
            local: Some(A),
        },
    )
}

/// Starts a volume with checksums whose first sectors durably hold 1 to 4.
pub(crate) fn written(members: &[ReplicaId]) -> Stack {
    let mut stack = Stack::new(members, Mode::On);
    stack.write(0, &[1, 2, 3, 4]);
    // Until the entries are in their table page.
    stack.run(70_000);
    stack
}
