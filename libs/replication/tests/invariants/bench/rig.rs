//! [`Rig`] drives an engine directly, with mock replicas.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use stor_replication::body::Body;
use stor_replication::digest::{self, Digests, Unit};
use stor_replication::engine::{self, Engine, IoError, LinkId, Request, SnapshotTask, Start};
use stor_replication::extents::{self, Extent};
use stor_replication::ids::{IoId, Loss, Milestone, ReplicaId, ScrubRun};
use stor_replication::range::ByteRange;
use stor_replication::scrub::{Finding, ScrubEnd, ScrubTask};
use stor_replication::time::Time;
use stor_replication::volume_row::{Change, Rejection, VolumeRow, decide};
use stor_replication::wire::payloads::Info;
use stor_replication::wire::{DIRTY_MAP, Header, Kind, Status};

use super::{A, Data, LINEAGE, SIZE, at, cache, snapshot, view};

/// A message that the engine sent, with its destination.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Sent {
    pub(crate) replica: ReplicaId,
    pub(crate) link: LinkId,
    pub(crate) header: Header,
    pub(crate) body: Body<Data>,
}

/// An engine whose replicas and catalogue are simulated by the test.
pub(crate) struct Rig {
    pub(crate) engine: Engine<Data>,
    pub(crate) now: Time,
    pub(crate) sent: VecDeque<Sent>,
    pub(crate) done: BTreeMap<u64, Result<Option<Data>, IoError>>,
    pub(crate) extents: BTreeMap<u64, Vec<Extent>>,
    pub(crate) proposed: Vec<(u64, Change)>,
    pub(crate) row: VolumeRow,
    pub(crate) links: BTreeMap<ReplicaId, LinkId>,
    pub(crate) closed: Vec<ReplicaId>,
    /// Replicas that neither respond nor accept connections.
    pub(crate) offline: Vec<ReplicaId>,
    pub(crate) info: BTreeMap<ReplicaId, Info>,
    /// The first word of each replica's dirty map.
    pub(crate) dirty: BTreeMap<ReplicaId, u64>,
    /// The milestone that each replica has stored.
    pub(crate) milestones: BTreeMap<ReplicaId, Milestone>,
    /// The service time that each loaded replica reports.
    pub(crate) service_times: BTreeMap<ReplicaId, Duration>,
    /// The sector digests of each replica. Sectors that are not listed are zeroes.
    units: BTreeMap<(ReplicaId, u64), Unit>,
    /// The scrub rate limit in bytes per second.
    pub(crate) rate: u64,
    /// The replica that is authoritative for mismatches without a majority.
    pub(crate) prefer: Option<ReplicaId>,
    /// Number of scrub reports that the catalogue has recorded.
    pub(crate) reports: u32,
    /// Number of digest responses. The next two fields list the replicas that copy jobs read from and wrote
    /// to.
    pub(crate) digested: u64,
    pub(crate) copied_from: Vec<ReplicaId>,
    pub(crate) copied_to: Vec<ReplicaId>,
    /// Repair writes have no effect on the sector digests.
    pub(crate) ignore_repairs: bool,
    /// The findings of the accepted scrub reports. `outcome` counts the repaired and unrepaired ones.
    pub(crate) found: Vec<Finding>,
    pub(crate) outcome: (u32, u32),
    pub(crate) ended: Option<ScrubEnd>,
}

impl Rig {
    pub(crate) fn new(row: VolumeRow, inherited_client: bool, local: Option<ReplicaId>) -> Self {
        let now = at(1000);
        let info = row
            .replicas
            .keys()
            .map(|id| {
                let info = Info {
                    cache: cache(1),
                    loss: Loss::NONE,
                    stored: view(2, 0),
                    in_sync: true,
                    lineage: LINEAGE,
                    size: row.size.max(SIZE),
                    dirty: 0,
                    maps: Vec::new(),
                };
                (*id, info)
            })
            .collect();
        Self {
            engine: Engine::new(
                now,
                Start {
                    row: row.clone(),
                    inherited_client,
                    local,
                },
            ),
            now,
            sent: VecDeque::new(),
            done: BTreeMap::new(),
            extents: BTreeMap::new(),
            proposed: Vec::new(),
            row,
            links: BTreeMap::new(),
            closed: Vec::new(),
            offline: Vec::new(),
            info,
            dirty: BTreeMap::new(),
            milestones: BTreeMap::new(),
            service_times: BTreeMap::new(),
            units: BTreeMap::new(),
            rate: 1 << 40,
            prefer: None,
            reports: 0,
            digested: 0,
            copied_from: Vec::new(),
            copied_to: Vec::new(),
            ignore_repairs: false,
            found: Vec::new(),
            outcome: (0, 0),
            ended: None,
        }
    }

    /// Creates an engine and runs it until it is serving.
    pub(crate) fn serving(row: VolumeRow) -> Self {
        let mut rig = Self::new(row, true, None);
        rig.run(200);
        assert_eq!(rig.engine.state(rig.now), engine::State::Serving);
        rig
    }

    pub(crate) fn step(&mut self, event: engine::Event<Data>) {
        let mut out = Vec::new();
        self.engine.step(self.now, event, &mut out);
        for command in out {
            match command {
                engine::Command::Connect { replica, link } => {
                    if !link.is_probe() {
                        self.links.insert(replica, link);
                    }
                    if !self.offline.contains(&replica) {
                        self.step(engine::Event::Connected { replica, link });
                    }
                }
                engine::Command::Disconnect { replica, link } => {
                    if !link.is_probe() {
                        self.closed.push(replica);
                    }
                    self.sent.retain(|sent| sent.link != link);
                }
                engine::Command::Send {
                    replica,
                    link,
                    header,
                    body,
                } => {
                    self.sent.push_back(Sent {
                        replica,
                        link,
                        header,
                        body,
                    });
                }
                engine::Command::Propose { proposal, change } => self.proposed.push((proposal, change)),
                engine::Command::Complete { io, result } => {
                    self.done.insert(io.0, result);
                }
                engine::Command::CompleteExtents { io, extents } => {
                    self.extents.insert(io.0, extents);
                }
                engine::Command::StateChanged => {}
            }
        }
    }

    pub(crate) fn submit(&mut self, io: u64, request: Request<Data>) {
        self.step(engine::Event::Submit {
            io: IoId(io),
            request,
        });
    }

    pub(crate) fn write(&mut self, io: u64, range: ByteRange) {
        self.submit(
            io,
            Request::Write {
                range,
                data: io,
                fua: false,
            },
        );
    }

    /// Responds to one message as a healthy replica would.
    pub(crate) fn respond(&mut self, sent: &Sent) {
        let body = match sent.header.kind {
            Kind::Open => {
                let mut info = self.info[&sent.replica].clone();
                info.dirty = self
                    .dirty
                    .get(&sent.replica)
                    .map_or(0, |word| u64::from(word.count_ones()));
                Body::Bytes(info.encode())
            }
            Kind::GetMap => {
                let word = self.dirty.get(&sent.replica).copied().unwrap_or(0);
                let word = if sent.header.length == DIRTY_MAP { word } else { 0 };
                let mut bytes = word.to_le_bytes().to_vec();
                if sent.header.length != DIRTY_MAP {
                    bytes.extend([0; 8]);
                }
                Body::Bytes(bytes)
            }
            Kind::Extents => Body::Bytes(extents::encode(&[self.first_extent(sent)])),
            Kind::Digest => Body::Bytes(digest::encode(&self.digests(sent))),
            Kind::Read => Body::Data(100 + u64::from(sent.replica.0)),
            _ => Body::None,
        };
        self.note_copy(sent);
        self.respond_with(sent, Status::Ok, body);
    }

    /// Sets the digest of one sector of a replica.
    pub(crate) fn set_sector(&mut self, replica: ReplicaId, sector: u64, unit: Unit) {
        self.units.insert((replica, sector), unit);
    }

    /// A range is a hole up to the first sector with other content than zeroes.
    fn first_extent(&self, sent: &Sent) -> Extent {
        let range = sent.header.range();
        let sectors = range.units(4096);
        let mut set = self
            .units
            .range((sent.replica, sectors.start)..(sent.replica, sectors.end));
        let end = set
            .find(|(_, unit)| **unit != Unit::Zeroes)
            .map_or(range.end(), |((_, sector), _)| sector * 4096);
        match end - range.offset {
            0 => Extent::data(range.len),
            length => Extent {
                hole: true,
                ..Extent::data(length)
            },
        }
    }

    fn digests(&mut self, sent: &Sent) -> Digests {
        self.digested += 1;
        let range = sent.header.range();
        let unit = digest::unit(range);
        let mut digests = Digests::default();
        for at in (range.offset..range.end()).step_by(usize::try_from(unit).unwrap()) {
            if u64::from(digests.read) >= digest::MAX_READ {
                break;
            }
            let of = ByteRange::new(at, unit.min(range.end() - at));
            let sectors: Vec<Unit> = of
                .units(4096)
                .map(|sector| {
                    self.units
                        .get(&(sent.replica, sector))
                        .copied()
                        .unwrap_or(Unit::Zeroes)
                })
                .collect();
            let summary = match sectors[..] {
                [one] => one,
                _ if sectors.contains(&Unit::Unreadable) => Unit::Unreadable,
                _ if sectors.iter().all(|one| *one == Unit::Zeroes) => Unit::Zeroes,
                _ => Unit::of(format!("{sectors:?}").as_bytes()),
            };
            if summary != Unit::Zeroes {
                digests.read += u32::try_from(of.len).unwrap();
            }
            digests.units.push(summary);
        }
        digests
    }

    /// Records the reads and writes of copy jobs and applies them to the sector digests. Only copies carry
    /// data in `100..110`. They are durable on response.
    fn note_copy(&mut self, sent: &Sent) {
        match (sent.header.kind, &sent.body) {
            (Kind::Read, _) if sent.header.op.0 > 0 => self.copied_from.push(sent.replica),
            (Kind::Write, Body::Data(100..110)) => {
                self.copied_to.push(sent.replica);
                let Body::Data(data) = sent.body else { return };
                let from = ReplicaId(u32::try_from(data - 100).unwrap());
                for sector in sent.header.range().units(4096).filter(|_| !self.ignore_repairs) {
                    let digest = self.units.get(&(from, sector)).copied().unwrap_or(Unit::Zeroes);
                    self.units.insert((sent.replica, sector), digest);
                }
            }
            _ => {}
        }
    }

    /// Requests scrub `run` starting at offset `from`, or cancels the scrub with `None`.
    pub(crate) fn request_scrub(&mut self, run: Option<u64>, from: u64) {
        let task = run.map(|run| ScrubTask {
            run: ScrubRun(run),
            from,
            reports: self.reports,
            found: 0,
            rate: self.rate,
            repair: true,
            prefer: self.prefer,
            accept: false,
        });
        self.step(engine::Event::Scrub(task));
        self.step(engine::Event::Tick);
    }

    /// Advances time and responds to all messages. The catalogue accepts every scrub report.
    pub(crate) fn scrub(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            while let Some((_, Change::Scrubbed { report, .. })) = self.proposed.first().cloned() {
                self.outcome.0 += report.repaired;
                self.outcome.1 += report.unrepaired;
                self.found.extend(report.findings);
                self.ended = report.end;
                self.decide();
            }
            self.run(10);
        }
    }

    /// Rejects the oldest proposal.
    pub(crate) fn reject_change(&mut self) {
        let (proposal, _) = self.proposed.remove(0);
        let (row, run) = (self.row.clone(), ScrubRun(1));
        let rejection = Some(Rejection::NoSuchScrub { run, report: 0 });
        self.step(engine::Event::Outcome {
            proposal,
            row,
            rejection,
        });
    }

    /// Removes and returns the first pending message of `kind` to `replica`.
    pub(crate) fn take(&mut self, kind: Kind, replica: ReplicaId) -> Sent {
        let of = |sent: &Sent| sent.header.kind == kind && sent.replica == replica;
        let at = self
            .sent
            .iter()
            .position(of)
            .expect("a pending message of this kind for this replica");
        self.sent.remove(at).unwrap()
    }

    pub(crate) fn read(&mut self, io: u64, range: ByteRange) {
        self.submit(io, Request::Read(range));
    }

    /// Removes a pending message and responds to it with an error status.
    pub(crate) fn reject(&mut self, sent: &Sent, status: Status) {
        self.sent.retain(|other| other != sent);
        self.respond_with(sent, status, Body::None);
    }

    /// Requests a snapshot, or cancels the request with `None`.
    pub(crate) fn request_snapshot(&mut self, number: Option<u128>, hold: bool) {
        let task = number.map(|number| SnapshotTask {
            snapshot: snapshot(number),
            hold,
        });
        self.step(engine::Event::Snapshot(task));
        self.step(engine::Event::Tick);
    }

    pub(crate) fn respond_with(&mut self, sent: &Sent, status: Status, body: Body<Data>) {
        let mut header = sent.header.reply(status);
        let stored = self.milestones.entry(sent.replica).or_insert(Milestone(1));
        match header.kind {
            Kind::StoreView => *stored = (*stored).max(Milestone(header.offset)),
            Kind::Open => header.offset = stored.0,
            _ => {}
        }
        if let Some(time) = self.service_times.get(&sent.replica) {
            header.set_service_time(*time);
        }
        self.step(engine::Event::Response {
            replica: sent.replica,
            link: sent.link,
            header,
            body,
        });
    }

    /// Responds to the messages that match `filter` until none is pending. Offline replicas do not respond.
    pub(crate) fn respond_if(&mut self, filter: impl Fn(&Sent) -> bool) {
        while let Some(index) = self
            .sent
            .iter()
            .position(|s| filter(s) && !self.offline.contains(&s.replica))
        {
            let sent = self.sent.remove(index).unwrap();
            self.respond(&sent);
        }
    }

    /// Advances time and responds to all messages. Proposals stay pending for the test to decide.
    pub(crate) fn run(&mut self, millis: u64) {
        self.run_if(millis, |_| true);
    }

    pub(crate) fn run_if(&mut self, millis: u64, filter: impl Fn(&Sent) -> bool) {
        self.step(engine::Event::Tick);
        for _ in 0..millis.div_ceil(10) {
            self.respond_if(&filter);
            self.now = self.now + Duration::from_millis(10);
            if self.engine.deadline() <= self.now {
                self.step(engine::Event::Tick);
            }
        }
        self.respond_if(&filter);
    }

    /// Delivers a row with an additional replica whose regions are all dirty.
    pub(crate) fn add(&mut self, replica: ReplicaId, row: VolumeRow) {
        let info = Info {
            in_sync: false,
            ..self.info[&A].clone()
        };
        self.info.insert(replica, info);
        self.dirty.insert(replica, 0xff);
        self.step(engine::Event::Row(row));
    }

    /// Closes a replica's connection and takes the replica offline.
    pub(crate) fn take_offline(&mut self, replica: ReplicaId) {
        self.offline.push(replica);
        self.sent.retain(|sent| sent.replica != replica);
        let link = self.links[&replica];
        self.step(engine::Event::Lost { replica, link });
    }

    /// Makes an offline replica reachable again.
    pub(crate) fn bring_online(&mut self, replica: ReplicaId) {
        self.offline.retain(|id| *id != replica);
        let link = self.links[&replica];
        self.step(engine::Event::Lost { replica, link });
    }

    /// Applies the oldest proposal as the catalogue would, and delivers the outcome.
    pub(crate) fn decide(&mut self) {
        let (proposal, change) = self.proposed.remove(0);
        let rejection = match decide(&self.row, &change) {
            Ok(row) => {
                self.row = row;
                None
            }
            Err(rejection) => Some(rejection),
        };
        let row = self.row.clone();
        self.step(engine::Event::Outcome {
            proposal,
            row,
            rejection,
        });
    }

    /// Returns the destination replicas of the pending messages of `kind`.
    pub(crate) fn waiting(&self, kind: Kind) -> Vec<ReplicaId> {
        self.sent
            .iter()
            .filter(|sent| sent.header.kind == kind)
            .map(|sent| sent.replica)
            .collect()
    }

    pub(crate) fn is_done(&self, io: u64) -> bool {
        self.done.contains_key(&io)
    }
}
