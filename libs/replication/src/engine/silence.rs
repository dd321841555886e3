//! Detection of silent replicas: a stopped process, a dead machine or a dropped link.
//!
//! The time counts from the replica's last response, or from the oldest pending request if that is later:
//!
//! | share of the silence timeout | the engine |
//! |---|---|
//! | 1/4 | sends a ping, to which a replica with a slow disk responds |
//! | 1/2 | opens a probe: a second connection for one ping, which cannot queue behind data |
//! | 1 | considers the replica silent, and removes it (R2) or aborts its resync |
//!
//! A response on either connection restarts the count. The first connection stays open throughout, so a
//! replica that responds in time loses neither its requests nor its resync.
//!
//! A probe sends no `Open`. Replica servers of every release therefore reject its ping from memory and change
//! nothing. The rejection shows only that the process runs: it grants no lease (R6).

use std::time::Duration;

use super::peer::Peer;
use super::{Command, Engine, LinkId, Timeouts, UNREACHABLE_AFTER};
use crate::body::{Body, Payload};
use crate::ids::ReplicaId;
use crate::time::Time;
use crate::wire::{Header, Kind, Status};

/// Delay before a probe whose connection failed is dialled again.
const REDIAL_DELAY: Duration = Duration::from_millis(200);
/// A timer that is later than this shows that the engine itself was not running.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(200);

/// A pending check of a replica that has stopped responding.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    connection: Connection,
    /// When to give up a connection attempt. The kernel would repeat a lost SYN only after a second.
    connect_by: Option<Time>,
    /// The time from which the replica is silent.
    expires: Time,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Connection {
    Due(Time),
    Dialled(LinkId),
}

/// The next step for a replica that owes a response.
#[derive(Clone, Copy, Debug)]
enum Check {
    Ping,
    Probe,
}

impl<P> Peer<P> {
    /// Returns whether the replica has responded to nothing for the silence timeout.
    pub(super) fn is_silent(&self, now: Time) -> bool {
        self.probe.is_some_and(|probe| probe.expires <= now)
    }

    /// Returns whether the replica is open and no probe is pending.
    pub(super) fn is_responsive(&self) -> bool {
        self.is_open() && self.probe.is_none()
    }

    /// Ends the probe, if there is one, and closes its connection.
    pub(super) fn end_probe(&mut self, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        if let Some(Connection::Dialled(link)) = self.probe.take().map(|probe| probe.connection) {
            out.push(Command::Disconnect { replica, link });
        }
    }

    fn is_probed_on(&self, link: LinkId) -> bool {
        self.probe
            .is_some_and(|probe| probe.connection == Connection::Dialled(link))
    }

    fn next_check(&self) -> Option<(Time, Check)> {
        let since = self.quiet_since()?.max(self.last_probe_response);
        let quarter = self.timeouts.silence / 4;
        Some(match self.sent.values().find(|sent| sent.kind == Kind::Ping) {
            None => (since + quarter, Check::Ping),
            Some(ping) => ((since + quarter).max(ping.at) + quarter, Check::Probe),
        })
    }
}

impl<P: Payload> Engine<P> {
    pub(super) fn set_timeouts(&mut self, timeouts: Timeouts, out: &mut Vec<Command<P>>) {
        if std::mem::replace(&mut self.timeouts, timeouts) == timeouts {
            return;
        }
        for (replica, peer) in &mut self.peers {
            peer.timeouts = timeouts;
            peer.end_probe(*replica, out);
        }
        self.needs_advance = true;
    }

    /// Returns whether client requests can wait for the replica. A starting engine has its own limits (R5).
    fn is_watched(&self, replica: ReplicaId, peer: &Peer<P>) -> bool {
        let needed = self.is_in_sync(replica) || peer.resync.is_some();
        needed && peer.is_open() && self.phase_serves()
    }

    /// Returns the time of the next ping, probe or expiry.
    pub(super) fn silence_deadline(&self, now: Time) -> Option<Time> {
        let watched = self.peers.iter().filter(|(id, peer)| self.is_watched(**id, peer));
        watched
            .filter_map(|(_, peer)| match peer.probe {
                Some(probe) => Some(probe.expires).filter(|expires| *expires > now),
                None => peer.next_check().map(|(at, _)| at),
            })
            .min()
    }

    /// Pings and probes the replicas that owe a response, and disconnects silent resync targets.
    pub(super) fn poll_silence(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let replicas: Vec<ReplicaId> = self.peers.keys().copied().collect();
        for replica in &replicas {
            self.check_replica(now, *replica, out);
        }
        // If the engine was paused or too few replicas respond, the cause may be on this node. The replicas
        // then recover at slightly different times, and the first must not cause the removal of the others.
        let responsive = self.in_sync_peers().filter(|(_, peer)| peer.is_responsive());
        if responsive.count() < self.row.effective_min_in_sync()
            || now.since(self.advance_at) > MAX_TIMER_DELAY
        {
            for probe in self.peers.values_mut().filter_map(|peer| peer.probe.as_mut()) {
                probe.expires = probe.expires.max(now + UNREACHABLE_AFTER);
            }
        }
        for replica in replicas {
            if !self.is_in_sync(replica) && self.peers.get(&replica).is_some_and(|peer| peer.is_silent(now)) {
                self.disconnect(now, replica, out);
            }
        }
    }

    fn check_replica(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        let peer = self.peers.get(&replica);
        let watched = peer.is_some_and(|peer| self.is_watched(replica, peer));
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        if !watched {
            return peer.end_probe(replica, out);
        }
        match peer
            .next_check()
            .filter(|(at, _)| *at <= now && peer.probe.is_none())
        {
            Some((_, Check::Ping)) => return self.ping(now, replica, out),
            Some((_, Check::Probe)) => {
                peer.probe = Some(Probe {
                    connection: Connection::Due(now),
                    connect_by: None,
                    expires: now + peer.timeouts.silence / 2,
                });
            }
            None => {}
        }
        let Some(probe) = &mut peer.probe else { return };
        if let Connection::Dialled(link) = probe.connection
            && probe.connect_by.is_some_and(|at| at <= now)
        {
            out.push(Command::Disconnect { replica, link });
            probe.connection = Connection::Due(now);
        }
        if matches!(probe.connection, Connection::Due(at) if at <= now) {
            probe.connect_by = Some(now + REDIAL_DELAY.max(peer.timeouts.silence / 6));
            let link = LinkId::probe(self.next_link);
            self.next_link += 1;
            probe.connection = Connection::Dialled(link);
            out.push(Command::Connect { replica, link });
        }
    }

    pub(super) fn probe_connected(&mut self, replica: ReplicaId, link: LinkId, out: &mut Vec<Command<P>>) {
        let peer = self
            .peers
            .get_mut(&replica)
            .filter(|peer| peer.is_probed_on(link));
        let Some(probe) = peer.and_then(|peer| peer.probe.as_mut()) else {
            return;
        };
        probe.connect_by = None;
        let header = Header {
            kind: Kind::Ping,
            flags: 0,
            op: self.op(),
            volume: self.row.volume,
            replica,
            view: self.row.view,
            offset: 0,
            length: 0,
            status: Status::Ok,
        };
        out.push(Command::Send {
            replica,
            link,
            header,
            body: Body::None,
        });
    }

    pub(super) fn probe_lost(&mut self, now: Time, replica: ReplicaId, link: LinkId) {
        let peer = self
            .peers
            .get_mut(&replica)
            .filter(|peer| peer.is_probed_on(link));
        if let Some(probe) = peer.and_then(|peer| peer.probe.as_mut()) {
            probe.connection = Connection::Due(now + REDIAL_DELAY);
        }
    }

    pub(super) fn on_probe_response(
        &mut self,
        now: Time,
        replica: ReplicaId,
        link: LinkId,
        header: &Header,
        out: &mut Vec<Command<P>>,
    ) {
        // A response from another replica says nothing about this one (R14).
        if let Some(peer) = self.peers.get_mut(&replica)
            && peer.is_probed_on(link)
            && header.is_reply()
            && header.status != Status::WrongReplica
        {
            peer.last_probe_response = now;
            peer.end_probe(replica, out);
            self.needs_advance = true;
        }
    }
}
