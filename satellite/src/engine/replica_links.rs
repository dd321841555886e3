//! The engine's connections to replicas.

use std::net::SocketAddr;

use stor_device::{Completion, Fd};
use stor_replication::engine::{Event, LinkId};
use stor_replication::ids::ReplicaId;

use super::event_loop::{CONNECT, LINK_RECV, LINK_SEND, Shell, now};
use crate::channel::Channel;

/// A connection, or the attempt at one.
pub(super) struct Link {
    pub(super) replica: ReplicaId,
    pub(super) fd: Fd,
    pub(super) channel: Option<Channel>,
}

impl Shell {
    pub(super) fn connect(&mut self, replica: ReplicaId, link: LinkId) {
        let address = self.address_of(replica);
        // Names were resolved when the configuration came.
        let Some(address) = address.and_then(|address| address.parse::<SocketAddr>().ok()) else {
            // The engine finds the attempt silent and tries again.
            self.link_errors
                .insert(replica, "the address is unknown or cannot be resolved".to_owned());
            return tracing::debug!(%replica, link = link.0, "its node's address is not known");
        };
        let fd = self.reactor.connect(address, CONNECT | link.0);
        self.links.insert(
            link.0,
            Link {
                replica,
                fd,
                channel: None,
            },
        );
    }

    pub(super) fn connected(&mut self, id: u64, completion: Completion) {
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        let replica = link.replica;
        match completion.result {
            // The state machine counts from here how long whoever took the connection may consider it: the handshake is part
            // of that. What it says waits in the channel until the node at the other end has shown that it is the right one.
            Ok(_) => {
                let fd = link.fd;
                let greeted = self.greet(replica, fd, id);
                self.step(Event::Connected {
                    replica,
                    link: LinkId(id),
                });
                if let Err(why) = greeted {
                    self.link_lost(id, &why);
                }
            }
            Err(error) => {
                self.note_link_error(replica, &error.to_string());
                self.links.remove(&id);
                self.step(Event::Lost {
                    replica,
                    link: LinkId(id),
                });
            }
        }
    }

    /// Begins to shake hands with the node of a replica.
    fn greet(&mut self, replica: ReplicaId, fd: Fd, id: u64) -> Result<(), String> {
        let row = self.engine.row();
        let member = row.replicas.get(&replica).ok_or("it is no replica any more")?;
        let tls = self.agent.peers().dial(&member.node);
        let tls = tls.map_err(|error| error.to_string())?;
        let tokens = (LINK_RECV | id, LINK_SEND | id);
        let channel = Channel::new(fd, tls, tokens, &mut self.reactor, &self.pool);
        let channel = channel.map_err(|error| error.to_string())?;
        if let Some(link) = self.links.get_mut(&id) {
            link.channel = Some(channel);
        }
        Ok(())
    }

    pub(super) fn link_received(&mut self, id: u64, completion: Completion) {
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        let replica = link.replica;
        let Some(channel) = &mut link.channel else { return };
        let mut messages = Vec::new();
        let first = channel.features().is_none();
        let received = channel.received(completion, &mut self.reactor, &self.pool, &mut messages);
        if let Some(features) = channel.features().filter(|_| first) {
            tracing::debug!(%replica, ?features, "features shared with a replica");
        }
        if channel.has_more() && !self.stirred.contains(&id) {
            self.stirred.push(id);
        }
        for (header, body) in messages {
            self.step(Event::Answer {
                replica,
                link: LinkId(id),
                header,
                body,
            });
        }
        if let Err(error) = received {
            self.link_lost(id, &error.to_string());
        }
    }

    /// Closes a connection that the state machine has given up.
    pub(super) fn disconnect(&mut self, id: LinkId) {
        let Some(link) = self.links.remove(&id.0) else {
            return;
        };
        match link.channel.as_ref().map(Channel::peer) {
            None => self.note_link_error(link.replica, "connection timed out"),
            Some(None) => self.note_link_error(link.replica, "TLS handshake timed out"),
            Some(Some(_)) => {
                let why = "connected, but the replica was not opened";
                self.link_errors.insert(link.replica, why.to_owned());
            }
        }
        self.reactor.close(link.fd);
    }

    pub(super) fn address_of(&self, replica: ReplicaId) -> Option<&str> {
        let mut addresses = self.config.addresses.iter();
        addresses
            .find(|(of, _)| *of == replica)
            .map(|(_, address)| address.as_str())
    }

    fn note_link_error(&mut self, replica: ReplicaId, why: &str) {
        // A replica is dialled for as long as the volume is attached, so the log is rate limited.
        if let Some(times) = self.quiet.admit(now().0, &format!("{replica} {why}")) {
            let address = self.address_of(replica).unwrap_or_default();
            tracing::info!(%replica, address, why, times, "connection to a replica lost");
        }
        self.link_errors
            .retain(|id, _| self.engine.row().replicas.contains_key(id));
        self.link_errors.insert(replica, why.to_owned());
    }

    pub(super) fn link_lost(&mut self, id: u64, why: &str) {
        if let Some(link) = self.links.remove(&id) {
            self.note_link_error(link.replica, why);
            self.reactor.close(link.fd);
            self.step(Event::Lost {
                replica: link.replica,
                link: LinkId(id),
            });
        }
    }
}
