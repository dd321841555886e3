//! Simulated network. A connection delivers messages in order in each direction, with random delays. A
//! partition stalls it, and closing it may lose messages in flight.

use stor_replication::authorization::Authorised;
use stor_replication::body::Body;
use stor_replication::engine::{self, LinkId};
use stor_replication::ids::{ConnId, ReplicaId};
use stor_replication::replica;
use stor_replication::wire::{Header, Kind, WireError};

use super::disk::Data;
use super::frames::{self, Frame};
use super::world::{Conn, Dir, MS, Packet, Pipe, SECOND, Satellite, SimEvent, World};

impl World {
    fn delay(&mut self) -> u64 {
        let slow = self.plan.slow_net;
        if self.rng.chance(slow) {
            self.rng.log_uniform(MS, 200 * MS)
        } else {
            self.rng.between(20, 400)
        }
    }

    pub(crate) fn connect(&mut self, engine: u64, replica: ReplicaId, link: LinkId) {
        let from = self.engines[&engine].node;
        let node = self
            .nodes
            .iter()
            .position(|n| n.store.as_ref().is_some_and(|(id, _)| *id == replica));
        // The replica was replaced, so the connection attempt gets no response.
        let Some(mut node) = node else { return };
        // The address may now belong to another replica.
        let misrouted = self.rng.chance(self.plan.misrouted);
        if misrouted {
            node = self.rng.index(self.plan.replicas);
        }
        let id = self.id();
        self.conns.insert(
            id,
            Conn {
                engine,
                link,
                replica,
                from,
                node,
                misrouted,
                process: None,
                engine_side: true,
                to_replica: Pipe::default(),
                to_engine: Pipe::default(),
            },
        );
        self.engines.get_mut(&engine).unwrap().links.insert(link, id);
        let delay = self.delay();
        self.after(delay, SimEvent::Syn(id));
    }

    pub(crate) fn syn(&mut self, id: u64) {
        let Some(conn) = self.conns.get(&id) else { return };
        let (from, node, replica) = (conn.from, conn.node, conn.replica);
        if !conn.engine_side {
            self.conns.remove(&id);
            return;
        }
        let delay = self.delay();
        if !self.nodes[node].up || self.partitioned[from][node] {
            // Either the engine's own timeout or the kernel's ends the connection attempt.
            if self.rng.chance(30) {
                let delay = self.rng.between(SECOND, 5 * SECOND);
                self.after(delay, SimEvent::ConnectFailed(id));
            }
            return;
        }
        let serves = self.nodes[node]
            .store
            .as_ref()
            .is_some_and(|(id, _)| *id == replica);
        let serves = serves || self.conns[&id].misrouted;
        match self.nodes[node].satellite.as_mut().filter(|_| serves) {
            None => self.after(delay, SimEvent::ConnectFailed(id)),
            Some(satellite) => {
                satellite.conns.insert(ConnId(id), id);
                self.conns.get_mut(&id).unwrap().process = Some(satellite.process);
                self.after(delay, SimEvent::Accepted(id));
            }
        }
    }

    pub(crate) fn accepted(&mut self, id: u64) {
        let Some(conn) = self.conns.get(&id) else { return };
        let (from, node, engine, replica, link) =
            (conn.from, conn.node, conn.engine, conn.replica, conn.link);
        if self.partitioned[node][from] {
            return self.after(50 * MS, SimEvent::Accepted(id));
        }
        if conn.engine_side {
            self.engine_event(engine, engine::Event::Connected { replica, link });
        }
    }

    /// Sends a message. It is encoded only if it is to be corrupted in transit.
    pub(crate) fn send_message(&mut self, id: u64, dir: Dir, header: Header, body: Body<Data>) {
        match frames::round_trip(&header, &body) {
            Ok(same) if same == header => {}
            other => return self.violate(format!("{header:?} decodes as {other:?} after a round trip")),
        }
        let corrupted = self.plan.corrupted;
        if self.rng.below(10_000) < corrupted {
            let mut frame = Frame::new(&header, &body);
            frame.corrupt(&mut self.rng);
            return self.send_packet(id, dir, Packet::Corrupted(frame));
        }
        self.send_packet(id, dir, Packet::Message(header, body));
    }

    pub(crate) fn send_packet(&mut self, id: u64, dir: Dir, packet: Packet) {
        let (delay, transfer) = (self.delay(), self.transfer_time(&packet));
        let now = self.now;
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        let pipe = match dir {
            Dir::ToReplica => &mut conn.to_replica,
            Dir::ToEngine => &mut conn.to_engine,
        };
        pipe.last = pipe.last.max(now + delay) + transfer;
        let at = pipe.last;
        pipe.packets.push_back((at, packet));
        if !pipe.pumping {
            pipe.pumping = true;
            self.at(at, SimEvent::Pump(id, dir));
        }
    }

    pub(crate) fn pump(&mut self, id: u64, dir: Dir) {
        let now = self.now;
        let partitioned = {
            let Some(conn) = self.conns.get(&id) else { return };
            match dir {
                Dir::ToReplica => self.partitioned[conn.from][conn.node],
                Dir::ToEngine => self.partitioned[conn.node][conn.from],
            }
        };
        if partitioned {
            return self.after(30 * MS, SimEvent::Pump(id, dir));
        }
        let conn = self.conns.get_mut(&id).unwrap();
        let (engine, node, process, link, replica) =
            (conn.engine, conn.node, conn.process, conn.link, conn.replica);
        let pipe = match dir {
            Dir::ToReplica => &mut conn.to_replica,
            Dir::ToEngine => &mut conn.to_engine,
        };
        let Some((at, packet)) = pipe.packets.pop_front() else {
            pipe.pumping = false;
            return;
        };
        if at > now {
            pipe.packets.push_front((at, packet));
            return self.at(at, SimEvent::Pump(id, dir));
        }
        let next = pipe.packets.front().map(|(at, _)| *at);
        pipe.pumping = next.is_some();
        if let Some(next) = next {
            self.at(next, SimEvent::Pump(id, dir));
        }
        let packet = match packet {
            Packet::Corrupted(frame) => match frame.read() {
                Ok((header, body)) => Packet::Message(header, body),
                Err(error) => return self.reject_corrupt(id, dir, &error),
            },
            other => other,
        };
        match (dir, packet) {
            (Dir::ToReplica, packet) => {
                let satellite = self.nodes[node].satellite.as_ref();
                if satellite.is_none_or(|s| Some(s.process) != process || !s.conns.contains_key(&ConnId(id)))
                {
                    // The accepting process or its socket no longer exists. The machine resets the connection
                    // if it is up.
                    if self.nodes[node].up {
                        self.send_packet(id, Dir::ToEngine, Packet::End);
                    }
                    return;
                }
                match packet {
                    Packet::Message(header, body) => {
                        let conn = ConnId(id);
                        self.record_authoritative_request(id, engine, node, &header);
                        let event = if header.kind == Kind::Open {
                            let authorised = authorise(&header);
                            replica::Event::Open {
                                conn,
                                header,
                                authorised,
                            }
                        } else {
                            replica::Event::Request { conn, header, body }
                        };
                        self.replica_event(node, event);
                    }
                    Packet::Corrupted(_) => {}
                    Packet::End => {
                        self.nodes[node]
                            .satellite
                            .as_mut()
                            .unwrap()
                            .conns
                            .remove(&ConnId(id));
                        self.replica_event(node, replica::Event::Disconnected { conn: ConnId(id) });
                        self.forget_conn(id);
                    }
                }
            }
            (Dir::ToEngine, Packet::Corrupted(_)) => {}
            (Dir::ToEngine, Packet::End) => self.end_at_engine(id),
            (Dir::ToEngine, Packet::Message(header, body)) => {
                if self.conns[&id].engine_side {
                    let receiver = self.engines.get(&engine);
                    if receiver.is_some_and(|process| process.epoch == self.row.view.epoch) {
                        self.nodes[node].last_response = now;
                    }
                    self.engine_event(
                        engine,
                        engine::Event::Response {
                            replica,
                            link,
                            header,
                            body,
                        },
                    );
                }
            }
        }
    }

    /// Closes both sides of a connection after an invalid message.
    fn reject_corrupt(&mut self, id: u64, dir: Dir, error: &WireError) {
        self.log(|| format!("c{id} {dir:?}: {error}"));
        let Some(conn) = self.conns.get(&id) else { return };
        let node = conn.node;
        match dir {
            Dir::ToReplica => {
                let known = |satellite: &Satellite| satellite.conns.contains_key(&ConnId(id));
                if self.nodes[node].satellite.as_ref().is_some_and(known) {
                    self.close_at_replica(id);
                    self.replica_event(node, replica::Event::Disconnected { conn: ConnId(id) });
                }
            }
            Dir::ToEngine => {
                let lost = self.rng.chance(50);
                if lost && let Some(conn) = self.conns.get_mut(&id) {
                    conn.to_replica.packets.clear();
                }
                self.send_packet(id, Dir::ToReplica, Packet::End);
                self.end_at_engine(id);
            }
        }
    }

    /// Notifies the engine that a connection has closed.
    pub(crate) fn end_at_engine(&mut self, id: u64) {
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        if std::mem::take(&mut conn.engine_side) {
            let (engine, replica, link) = (conn.engine, conn.replica, conn.link);
            if let Some(process) = self.engines.get_mut(&engine) {
                process.links.remove(&link);
            }
            self.engine_event(engine, engine::Event::Lost { replica, link });
        }
        self.forget_conn(id);
    }

    /// Closes the engine's side of a connection. Messages that were already sent may still arrive.
    pub(crate) fn close_at_engine(&mut self, id: u64) {
        let lost = self.rng.chance(50);
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        conn.engine_side = false;
        if lost {
            let kept = self.rng.index(conn.to_replica.packets.len() + 1);
            conn.to_replica.packets.truncate(kept);
        }
        self.send_packet(id, Dir::ToReplica, Packet::End);
    }

    /// Closes the replica's side of a connection.
    pub(crate) fn close_at_replica(&mut self, id: u64) {
        let Some(conn) = self.conns.get(&id) else { return };
        let node = conn.node;
        if let Some(satellite) = &mut self.nodes[node].satellite {
            satellite.conns.remove(&ConnId(id));
        }
        self.send_packet(id, Dir::ToEngine, Packet::End);
    }

    /// Breaks a connection. Some messages in flight are lost, and each side detects the break after a random
    /// delay.
    pub(crate) fn break_conn(&mut self, id: u64) {
        for dir in [Dir::ToReplica, Dir::ToEngine] {
            let Some(conn) = self.conns.get_mut(&id) else {
                return;
            };
            let pipe = match dir {
                Dir::ToReplica => &mut conn.to_replica,
                Dir::ToEngine => &mut conn.to_engine,
            };
            let kept = self.rng.index(pipe.packets.len() + 1);
            pipe.packets.truncate(kept);
            let delay = self.rng.log_uniform(MS, 4 * SECOND);
            pipe.last = pipe.last.max(self.now + delay);
            self.send_packet(id, dir, Packet::End);
        }
    }

    fn forget_conn(&mut self, id: u64) {
        let Some(conn) = self.conns.get(&id) else { return };
        let open_at_replica = self.nodes[conn.node]
            .satellite
            .as_ref()
            .is_some_and(|satellite| satellite.conns.contains_key(&ConnId(id)));
        if !conn.engine_side && !open_at_replica && conn.to_replica.packets.is_empty() {
            self.conns.remove(&id);
        }
    }
}

/// Authorizes an Open. Simulated engines get their epochs from the catalogue, so they always have a valid
/// attach token.
#[expect(
    clippy::disallowed_methods,
    reason = "the simulation stands in for the driver that verifies the token"
)]
fn authorise(header: &Header) -> Authorised {
    Authorised::checked(header.volume, header.view.epoch)
}
