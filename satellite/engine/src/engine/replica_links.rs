//! The engine's connections to replicas: a unix socket to its own node, and TCP to the others.

use std::io;

use stor_device::{Completion, Fd};
use stor_host::lookup;
use stor_replication::body::Body;
use stor_replication::engine::{Event, LinkId};
use stor_replication::ids::ReplicaId;
use stor_satellite_network::channel::Channel;

use super::event_loop::{CONNECT, EventLoop, LINK_RECV, LINK_SEND, now};

/// An established or pending connection to a replica.
pub(super) struct Link {
    pub(super) replica: ReplicaId,
    pub(super) fd: Fd,
    pub(super) channel: Option<Channel>,
    /// Whether `fd` is a unix socket.
    is_local: bool,
}

impl EventLoop {
    pub(super) fn connect(&mut self, replica: ReplicaId, link: LinkId) {
        let local = self.connect_local(replica, link);
        // Without a socket, the state machine times out the attempt and retries.
        if let Some(fd) = local.or_else(|| self.connect_tcp(replica, link)) {
            let pending = Link {
                replica,
                fd,
                channel: None,
                is_local: local.is_some(),
            };
            self.links.insert(link.0, pending);
        }
    }

    /// Returns `None` if the replica is on another node, or this node's satellite does not listen on its socket.
    fn connect_local(&mut self, replica: ReplicaId, link: LinkId) -> Option<Fd> {
        if !self.engine.row().local_replicas().any(|local| local == replica) {
            return None;
        }
        self.reactor
            .connect_unix(self.config.data_socket.as_ref()?, CONNECT | link.0)
            .inspect_err(|error| tracing::debug!(%replica, %error, "cannot use the local socket; trying TCP"))
            .ok()
    }

    fn connect_tcp(&mut self, replica: ReplicaId, link: LinkId) -> Option<Fd> {
        let found = self
            .address_of(replica)
            .map_or(Err(io::Error::other("the address is unknown")), lookup::known);
        match found {
            Ok(addresses) => Some(self.reactor.connect(*addresses.first()?, CONNECT | link.0)),
            Err(error) => {
                if error.kind() == io::ErrorKind::WouldBlock {
                    self.unresolved.push((replica, link));
                }
                tracing::debug!(%replica, link = link.0, %error, "cannot connect to a replica");
                self.link_errors.insert(replica, error.to_string());
                None
            }
        }
    }

    /// Continues the attempts that wait for the first lookup of a host name.
    pub(super) fn connect_resolved(&mut self) {
        for (replica, link) in std::mem::take(&mut self.unresolved) {
            self.connect(replica, link);
        }
    }

    pub(super) fn connected(&mut self, id: u64, completion: Completion) {
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        let replica = link.replica;
        match completion.result {
            // The state machine's response timeout starts here and includes the TLS handshake. Its messages
            // stay queued in the channel until the peer is authenticated as the expected node.
            Ok(_) => {
                let (fd, is_local) = (link.fd, link.is_local);
                let started = self.start_handshake(replica, fd, is_local, id);
                self.step(Event::Connected {
                    replica,
                    link: LinkId(id),
                });
                if let Err(reason) = started {
                    self.link_lost(id, &reason);
                }
            }
            Err(error) => {
                if !LinkId(id).is_probe() {
                    self.record_link_error(replica, &error.to_string());
                }
                self.links.remove(&id);
                self.step(Event::Lost {
                    replica,
                    link: LinkId(id),
                });
            }
        }
    }

    /// Starts the TLS handshake with a replica's node.
    fn start_handshake(&mut self, replica: ReplicaId, fd: Fd, is_local: bool, id: u64) -> Result<(), String> {
        let row = self.engine.row();
        let member = row
            .replicas
            .get(&replica)
            .ok_or("the replica no longer belongs to the volume")?;
        let tls = if is_local {
            self.agent.peers().dial_local(&member.node)
        } else {
            self.agent.peers().dial(&member.node)
        };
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
        let mut messages = std::mem::take(&mut self.messages);
        let received = channel.received(completion, &mut self.reactor, &self.pool, &mut messages);
        // A response that is still arriving tells the state machine the same as a notice of the replica.
        messages.extend(channel.progress_notice(now).map(|notice| (notice, Body::None)));
        if channel.has_more() && !self.links_to_flush.contains(&id) {
            self.links_to_flush.push(id);
        }
        for (header, body) in messages.drain(..) {
            self.step(Event::Response {
                replica,
                link: LinkId(id),
                header,
                body,
            });
        }
        self.messages = messages;
        if let Err(error) = received {
            self.link_lost(id, &error.to_string());
        }
    }

    /// Closes a connection that the state machine has abandoned.
    pub(super) fn disconnect(&mut self, id: LinkId) {
        self.unresolved.retain(|(_, link)| *link != id);
        let Some(link) = self.links.remove(&id.0) else {
            return;
        };
        match link.channel.as_ref().map(Channel::peer) {
            _ if id.is_probe() => {}
            None => self.record_link_error(link.replica, "connection timed out"),
            Some(None) => self.record_link_error(link.replica, "TLS handshake timed out"),
            Some(Some(_)) => {
                let reason = "connected, but the replica was not opened";
                self.link_errors.insert(link.replica, reason.to_owned());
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

    fn record_link_error(&mut self, replica: ReplicaId, reason: &str) {
        // A replica is dialled for as long as the volume is attached, so the log is rate limited.
        if let Some(times) = self.log_limiter.admit(now().0, &format!("{replica} {reason}")) {
            let address = self.address_of(replica).unwrap_or_default();
            tracing::info!(%replica, address, reason, times, "connection to a replica lost");
        }
        self.link_errors
            .retain(|id, _| self.engine.row().replicas.contains_key(id));
        self.link_errors.insert(replica, reason.to_owned());
    }

    pub(super) fn link_lost(&mut self, id: u64, reason: &str) {
        if let Some(link) = self.links.remove(&id) {
            if !LinkId(id).is_probe() {
                self.record_link_error(link.replica, reason);
            }
            self.reactor.close(link.fd);
            self.step(Event::Lost {
                replica: link.replica,
                link: LinkId(id),
            });
        }
    }
}
