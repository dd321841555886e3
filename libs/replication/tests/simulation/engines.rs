//! Simulated engine processes: the driver around each engine, and the clients that submit I/O to it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use stor_replication::body::Body;
use stor_replication::engine::{self, Command, Engine, FailReason, IoError, Request, Start, State};
use stor_replication::extents::Extent;
use stor_replication::ids::{Epoch, IoId};
use stor_replication::range::ByteRange;
use stor_replication::volume_row::{Change, VolumeRow};
use stor_replication::wire::{Kind, flags};

use super::disk::{BLOCK, Data};
use super::targeted_faults::Trigger;
use super::unaligned::block_of;
use super::world::{Client, Dir, EngineProcess, MS, Op, SECOND, SIZE, SimEvent, Victim, World};

impl World {
    /// Starts an engine as the agent would, for a surviving client or with a new client.
    pub(crate) fn start_engine(&mut self, node: usize, row: VolumeRow, client: Option<u64>) {
        // A late start of an older epoch must not end the wait for the current engine. The agent would
        // otherwise request another restart, and two engines would share one client.
        self.starting = self.starting.filter(|epoch| *epoch != row.view.epoch);
        let client = client.filter(|client| self.clients.contains_key(client));
        if !self.nodes[node].up {
            return;
        }
        let (id, clock, epoch) = (self.id(), self.nodes[node].clock(self.now), row.view.epoch);
        self.log(|| {
            format!(
                "e{epoch} starts on n{node}, client {client:?}: {}",
                super::trace::row(&row)
            )
        });
        let local = self.nodes[node].store.as_ref().map(|(id, _)| *id);
        let mut engine = Engine::new(
            clock,
            Start {
                row,
                inherited_client: client.is_some(),
                local,
            },
        );
        if self.acts_large {
            engine.compare_repairs_above(0);
        }
        let client = client.unwrap_or_else(|| self.new_client(node));
        self.engines.insert(
            id,
            EngineProcess {
                node,
                epoch,
                engine,
                client,
                paused: false,
                waiting: VecDeque::new(),
                links: BTreeMap::new(),
                closed: BTreeSet::new(),
                proposals: BTreeMap::new(),
                tick: u64::MAX,
                served: false,
                stopping: false,
            },
        );
        self.clients.get_mut(&client).unwrap().engine = Some(id);
        self.engine_event(id, engine::Event::Timeouts(self.plan.timeouts));
        self.engine_event(id, engine::Event::Tick);
        // Resubmit the requests that the previous engine did not complete.
        let Some(owner) = self.clients.get(&client) else {
            return;
        };
        let pending: Vec<(u64, Request<Data>)> = owner
            .ops
            .iter()
            .map(|(id, op)| (*id, op.request.clone()))
            .collect();
        for (op, request) in pending {
            if let Some(write_epoch) = self.incomplete_writes.get_mut(&op) {
                *write_epoch = epoch;
            }
            self.engine_event(
                id,
                engine::Event::Submit {
                    io: IoId(op),
                    request,
                },
            );
        }
    }

    fn new_client(&mut self, node: usize) -> u64 {
        let id = self.id();
        let client = Client {
            node,
            engine: None,
            ops: BTreeMap::new(),
            depth: if self.plan.steady {
                self.plan.depth
            } else {
                1 + self.rng.index(self.plan.depth)
            },
            bursts_until: self.now + self.rng.log_uniform(50 * MS, 6 * SECOND),
            stopping: false,
            served: false,
        };
        self.clients.insert(id, client);
        self.after(MS, SimEvent::Client(id));
        id
    }

    pub(crate) fn kill_client(&mut self, id: u64) {
        if self.clients.remove(&id).is_some() {
            self.log(|| format!("client {id} exits"));
        }
    }

    pub(crate) fn kill_engine(&mut self, id: u64) {
        let Some(process) = self.engines.remove(&id) else {
            return;
        };
        self.log(|| format!("e{} process exits", process.epoch));
        for conn in process.links.values() {
            self.close_at_engine(*conn);
        }
        let Some(client) = self
            .clients
            .get_mut(&process.client)
            .filter(|client| client.engine == Some(id))
        else {
            return;
        };
        client.engine = None;
        if self.row.view.epoch != process.epoch {
            self.kill_client(process.client);
        }
    }

    pub(crate) fn engine_event(&mut self, id: u64, event: engine::Event<Data>) {
        let Some(process) = self.engines.get_mut(&id) else {
            return;
        };
        if process.paused {
            process.waiting.push_back(event);
        } else {
            self.engine_step(id, event);
        }
    }

    pub(crate) fn engine_tick(&mut self, id: u64) {
        let now = self.now;
        let Some(process) = self.engines.get_mut(&id) else {
            return;
        };
        if process.tick <= now {
            process.tick = u64::MAX;
            self.engine_event(id, engine::Event::Tick);
        }
    }

    pub(crate) fn resume_engine(&mut self, id: u64) {
        let Some(process) = self.engines.get_mut(&id) else {
            return;
        };
        if !std::mem::take(&mut process.paused) {
            return;
        }
        for event in std::mem::take(&mut process.waiting) {
            if self.violation.is_none() {
                self.engine_event(id, event);
            }
        }
    }

    fn engine_step(&mut self, id: u64, event: engine::Event<Data>) {
        let process = self.engines.get_mut(&id).unwrap();
        let epoch = process.epoch;
        if self.log.is_some() && event != engine::Event::Tick {
            let line = format!("e{epoch} <- {}", super::trace::engine_event(&event));
            self.log(|| line);
        }
        let process = self.engines.get_mut(&id).unwrap();
        let clock = self.nodes[process.node].clock(self.now);
        let mut out = Vec::new();
        process.engine.step(clock, event, &mut out);
        for command in out {
            match self.take_due_crash([Victim::Engine, Victim::Machine]) {
                None => {}
                Some((Victim::Machine, downtime)) => {
                    let Some(node) = self.engines.get(&id).map(|process| process.node) else {
                        return;
                    };
                    return self.crash_machine(node, downtime);
                }
                Some(_) => return self.kill_engine(id),
            }
            if self.log.is_some() {
                let line = format!("e{epoch} -> {}", super::trace::engine_command(&command));
                self.log(|| line);
            }
            self.engine_command(id, epoch, command);
        }
        let Some(process) = self.engines.get_mut(&id) else {
            return;
        };
        let at = self.nodes[process.node]
            .when(process.engine.deadline())
            .max(self.now + 1);
        if at < process.tick {
            process.tick = at;
            self.at(at, SimEvent::EngineTick(id));
        }
    }

    fn engine_command(&mut self, id: u64, epoch: Epoch, command: Command<Data>) {
        let Some(process) = self.engines.get_mut(&id) else {
            return;
        };
        match command {
            Command::Connect { replica, link } => self.connect(id, replica, link),
            Command::Disconnect { link, .. } => {
                process.closed.insert(link);
                if let Some(conn) = process.links.remove(&link) {
                    self.close_at_engine(conn);
                }
                if !link.is_probe() {
                    self.check_calm("closed a connection");
                }
            }
            Command::Send {
                link, header, body, ..
            } => {
                let Some(conn) = process.links.get(&link).copied() else {
                    if process.closed.contains(&link) {
                        self.violate(format!(
                            "e{epoch}: sent a message on a connection that it had closed: {header:?}"
                        ));
                    }
                    return;
                };
                if matches!(header.kind, Kind::Read | Kind::Write | Kind::Zero | Kind::Extents)
                    && !header.range().is_aligned()
                {
                    return self.violate(format!("e{epoch}: sent an unaligned request: {header:?}"));
                }
                let body = match body {
                    Body::Data(data) => Body::Data(Data {
                        epoch,
                        blocks: data.blocks,
                    }),
                    other => other,
                };
                match header.kind {
                    Kind::Write | Kind::Zero if header.flags & flags::DAMAGED != 0 => {
                        self.record_lost(header.range());
                    }
                    Kind::Clean => self.trigger(Trigger::Clean),
                    Kind::StoreView if header.flags & flags::AUTHORITATIVE != 0 => {
                        self.trigger(Trigger::Joining);
                    }
                    _ => {}
                }
                self.send_message(conn, Dir::ToReplica, header, body);
            }
            Command::Propose { proposal, change } => {
                if change.removes() {
                    self.check_calm("proposed a removal");
                }
                if let Change::Remove { expect, members, .. } = &change
                    && *expect == self.row.view
                {
                    self.check_remaining_disks(members);
                }
                let Some(process) = self.engines.get_mut(&id) else {
                    return;
                };
                // Stop retrying a cancelled removal. A request that is already in flight may still reach the
                // catalogue.
                if change.withdraws() {
                    process.proposals.retain(|_, pending| !pending.removes());
                }
                process.proposals.insert(proposal, change);
                self.send_proposal(id, proposal);
            }
            Command::Complete { io, result } => self.complete(id, epoch, io.0, result),
            Command::CompleteExtents { io, extents } => self.complete_extents(id, epoch, io.0, &extents),
            Command::StateChanged => self.state_changed(id),
        }
    }

    fn complete(&mut self, id: u64, epoch: Epoch, op: u64, result: Result<Option<Data>, IoError>) {
        let at = self.tick();
        let client = self.engines[&id].client;
        let Some(done) = self
            .clients
            .get_mut(&client)
            .and_then(|client| client.ops.remove(&op))
        else {
            return;
        };
        self.completed += 1;
        if result.is_ok() {
            // A write or flush of an old epoch may still complete if every replica had executed it, because
            // reads of the new epoch return its data.
            let is_read = matches!(done.request, Request::Read(_));
            if epoch < self.acking && is_read {
                return self.violate(format!(
                    "epoch {epoch} completed a read after epoch {} had completed a request",
                    self.acking
                ));
            }
            self.acking = self.acking.max(epoch);
        }
        match (&done.request, result) {
            (_, Err(IoError::Fenced | IoError::Failed)) => {}
            (
                Request::Read(range) | Request::Write { range, .. } | Request::Zero { range, .. },
                Err(IoError::Media),
            ) if !range.is_aligned() || matches!(done.request, Request::Read(_)) => {
                // Repairs work on whole 64 KiB blocks, so an unreadable neighbour can fail this request.
                let mut near = range.units(16 * BLOCK).flat_map(|of| of * 16..(of + 1) * 16);
                if !near.any(|block| self.may_be_unreadable(block)) {
                    self.violate(format!(
                        "op {op}: media error, but no block in or near the range was ever unreadable"
                    ));
                }
            }
            (_, Err(IoError::Media)) => {
                self.violate(format!("op {op}: media error for a request that reads nothing"));
            }
            (Request::Extents(_), Ok(_)) => {
                self.violate(format!("op {op}: an extent query completed without extents"));
            }
            (Request::Read(range), Ok(data)) => {
                let Some(values) = data.and_then(|data| self.unaligned.values(*range, &data)) else {
                    return self.violate(format!("op {op}: a read of {range} returned the wrong length"));
                };
                for (key, value) in values {
                    if let Err(violation) = self.check_read(done.started, at, key, value) {
                        return self.violate(format!("op {op}, epoch {epoch}: {violation}"));
                    }
                }
            }
            (Request::Write { range, fua, .. } | Request::Zero { range, fua, .. }, Ok(_)) => {
                self.incomplete_writes.remove(&op);
                // Replicas may have acknowledged one part of a split write long before the last part.
                let is_split = !range.is_aligned() && range.widened().len > BLOCK;
                let epoch_is_current = epoch >= self.promised && !is_split;
                self.oracle.write_ends(at, op, *fua, epoch_is_current);
                self.record_rewritten_bad_blocks(at, &done.request);
            }
            (Request::Flush, Ok(_)) => {
                let oldest_pending = self
                    .clients
                    .values()
                    .flat_map(|client| client.ops.values())
                    .map(|op| op.started)
                    .chain(self.snapshots.requested_at())
                    .min();
                let oldest = oldest_pending.unwrap_or(at).min(done.started);
                let (bad, last_loss) = (&self.ever_bad, self.last_loss_seq);
                let lost = |block: u64| {
                    if bad.contains_key(&block_of(block)) {
                        last_loss
                    } else {
                        0
                    }
                };
                let flushed = self.oracle.flushed(done.started, oldest, lost);
                self.check_flushed(&flushed);
                // A read from before the write may still fail, for example in a paused engine.
                let is_being_read = |block: u64, before: u64| {
                    let mut ops = self.clients.values().flat_map(|client| client.ops.values());
                    ops.any(|op| {
                        op.started < before
                            && matches!(op.request, Request::Read(range) if range.units(BLOCK).contains(&block))
                    })
                };
                let recovered = self.rewritten.extract_if(.., |block, rewritten_at| {
                    *rewritten_at < done.started && !is_being_read(*block, *rewritten_at)
                });
                for (block, _) in recovered {
                    self.ever_bad.remove(&block);
                }
            }
        }
    }

    /// Completes an extent query. Each hole is checked like a read that returned zeroes.
    fn complete_extents(&mut self, id: u64, epoch: Epoch, op: u64, extents: &[Extent]) {
        let at = self.tick();
        let client = self.engines[&id].client;
        let Some(done) = self
            .clients
            .get_mut(&client)
            .and_then(|client| client.ops.remove(&op))
        else {
            return;
        };
        self.completed += 1;
        let Request::Extents(queried) = done.request else {
            return self.violate(format!(
                "op {op}: extents returned for a request that is not an extent query"
            ));
        };
        // Reporting the whole range as data is always correct. The engine does so for divergent blocks
        // without querying a replica.
        if extents.iter().any(|extent| extent.hole) {
            if epoch < self.acking {
                return self.violate(format!(
                    "epoch {epoch} reported a hole after epoch {} had completed a request",
                    self.acking
                ));
            }
            self.acking = self.acking.max(epoch);
        }
        let mut next = queried.offset;
        for extent in extents {
            let range = ByteRange::new(next, u64::from(extent.length));
            next = range.end();
            let blocks = self.unaligned.keys(range).filter(|_| extent.hole);
            for (block, _) in blocks.collect::<Vec<_>>() {
                if let Err(violation) = self.check_read(done.started, at, block, 0) {
                    return self.violate(format!(
                        "op {op}, epoch {epoch}: hole at block {block}: {violation}"
                    ));
                }
            }
        }
        if next == queried.offset || next > queried.end() {
            self.violate(format!(
                "op {op}: the extents for {queried} have the invalid end {next}: {extents:?}"
            ));
        }
    }

    fn state_changed(&mut self, id: u64) {
        let at = self.tick();
        let process = self.engines.get_mut(&id).unwrap();
        let state = process.engine.state(self.nodes[process.node].clock(self.now));
        let (epoch, client) = (process.epoch, process.client);
        let (first, milestone) = (!process.served, process.engine.min_milestone());
        self.log(|| format!("e{epoch} is {state:?}"));
        match state {
            State::Serving | State::Suspended(_) => {
                self.engines.get_mut(&id).unwrap().served = true;
                if first {
                    let served = self
                        .clients
                        .get_mut(&client)
                        .map(|client| std::mem::replace(&mut client.served, true));
                    self.on_epoch_serving(at, epoch, served == Some(false));
                    self.trigger(Trigger::Serving);
                }
            }
            State::Fenced => {
                if self.row.view.epoch <= epoch && self.row.owner.is_some() {
                    self.violate(format!("e{epoch} was fenced although its epoch is current"));
                }
                self.kill_client(client);
                self.after(MS, SimEvent::EngineExits(id));
            }
            State::Failed(reason) => {
                let lost =
                    |id| self.last_loss(id) > 0 || self.node_of(id).is_none_or(|node| self.is_failed(node));
                // The failure is also justified if the authoritative replica cannot read a block that another
                // replica has lost.
                let unreadable = |id| self.ever_bad.values().any(|replicas| replicas.contains(&id));
                let all_lost =
                    self.row.in_sync().all(|id| lost(id) || unreadable(id)) && self.row.in_sync().any(lost);
                let justified = all_lost || epoch != self.row.view.epoch;
                if reason == FailReason::CatalogueBehind || !justified {
                    self.violate(format!("e{epoch} failed without cause: {reason}"));
                }
                self.kill_client(client);
                self.detach = Some((epoch, false, milestone));
                self.after(MS, SimEvent::EngineExits(id));
            }
            State::Stopped { clean } => {
                self.kill_client(client);
                if epoch == self.row.view.epoch {
                    self.stopped_clean = Some(clean);
                    self.detach = Some((epoch, clean, milestone));
                    if clean && first {
                        // The engine never served, so the volume is as clean as it was before.
                    } else if clean {
                        self.check_consistent(true);
                    }
                }
                let delay = self.rng.log_uniform(MS, 100 * MS);
                self.after(delay, SimEvent::EngineExits(id));
            }
            State::Starting | State::Stopping => {}
        }
    }

    /// Handles the start of service of a new epoch. Incomplete writes of older epochs have taken effect by
    /// now or never will.
    fn on_epoch_serving(&mut self, at: u64, epoch: Epoch, is_new_client: bool) {
        if epoch <= self.serving {
            return;
        }
        self.serving = epoch;
        let closed: Vec<u64> = self
            .incomplete_writes
            .iter()
            .filter(|(_, write_epoch)| **write_epoch < epoch)
            .map(|(write, _)| *write)
            .collect();
        for write in closed {
            self.incomplete_writes.remove(&write);
            self.oracle.close(at, write);
        }
        if is_new_client {
            self.client_since = at;
            self.record_lost_writes();
        }
    }

    pub(crate) fn step_client(&mut self, id: u64) {
        let (now, paused) = (self.now, self.io_paused);
        let Some(client) = self.clients.get_mut(&id) else {
            return;
        };
        let engine = client.engine.filter(|engine| self.engines.contains_key(engine));
        let mut next = self.rng.log_uniform(200, 30 * MS);
        match engine {
            Some(engine) if client.stopping && client.ops.is_empty() => {
                let process = self.engines.get_mut(&engine).unwrap();
                if !std::mem::replace(&mut process.stopping, true) {
                    self.engine_event(engine, engine::Event::Stop);
                }
            }
            Some(engine) if !client.stopping && !paused => {
                if now > client.bursts_until && !self.plan.steady {
                    let min_idle = if self.plan.long_idle { 7 * SECOND } else { 50 * MS };
                    next = self.rng.log_uniform(min_idle, 15 * SECOND);
                    client.bursts_until = now + next + self.rng.log_uniform(50 * MS, 6 * SECOND);
                } else if client.ops.len() < client.depth {
                    self.submit(id, engine);
                    next = self.overload.think_time(next);
                }
            }
            _ => next = 20 * MS,
        }
        self.after(next, SimEvent::Client(id));
    }

    fn submit(&mut self, client: u64, engine: u64) {
        let (started, op) = (self.tick(), self.id());
        let hot = self.plan.hot[self.rng.index(self.plan.hot.len())];
        let len = match self.rng.below(20) {
            0 => self.rng.between(16, 96),
            1..6 => self.rng.between(2, 16),
            _ => self.rng.between(1, 3),
        };
        let first = (hot + self.rng.below(6)).min(SIZE / BLOCK - len);
        let range = self.unaligned.shorten(ByteRange::new(first * BLOCK, len * BLOCK));
        let fua = self.rng.chance(10);
        let request = match self.rng.below(100) {
            0..40 => Request::Read(range),
            40..45 => Request::Extents(range),
            45..85 => Request::Write {
                range,
                data: Data::filled(op, range.len),
                fua,
            },
            85..89 => Request::Zero {
                range,
                discard: self.rng.chance(50),
                fua,
            },
            _ => Request::Flush,
        };
        let epoch = self.engines[&engine].epoch;
        if let Request::Write { .. } | Request::Zero { .. } = request {
            let content = if matches!(request, Request::Zero { .. }) {
                0
            } else {
                op
            };
            let keys = self.unaligned.keys(range).map(|(key, _)| key).collect();
            self.oracle
                .write_begins(started, op, content, keys, epoch < self.serving);
            self.incomplete_writes.insert(op, epoch);
        }
        self.clients.get_mut(&client).unwrap().ops.insert(
            op,
            Op {
                request: request.clone(),
                started,
            },
        );
        self.engine_event(
            engine,
            engine::Event::Submit {
                io: IoId(op),
                request,
            },
        );
    }
}
