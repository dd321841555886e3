//! NVMe/TCP targets in the kernel's nvmet.
//!
//! ```text
//! nvmet/subsystems/NQN/namespaces/1    the device
//!                      allowed_hosts/  links to hosts
//! nvmet/hosts/NQN                      a host's key, which all subsystems share
//! nvmet/ports/N/subsystems/NQN         the listener, a link to the subsystem
//! ```

use std::path::Path;

use stor_replication::ids::VolumeId;

use super::configfs::Item;
use super::error::{Result, TargetError};
use super::job::{KernelTarget, lock};
use super::spec::{Endpoint, Initiators};

/// The first port ID to try. Administrators count from 1.
const FIRST_PORT_ID: u16 = 20_000;
const KEY: &str = "dhchap_key";

pub(super) struct Nvmet<'a> {
    volume: VolumeId,
    endpoint: &'a Endpoint,
    /// The directory to lock while hosts are created or removed.
    hosts_lock: &'a Path,
    subsystem: Item,
    namespace: Item,
    allowed: Item,
    hosts: Item,
    ports: Item,
}

impl<'a> Nvmet<'a> {
    pub(super) fn new(volume: VolumeId, endpoint: &'a Endpoint, hosts_lock: &'a Path) -> Self {
        let subsystem = Item::at("nvmet/subsystems").join(&endpoint.name);
        Self {
            volume,
            endpoint,
            hosts_lock,
            namespace: subsystem.join("namespaces/1"),
            allowed: subsystem.join("allowed_hosts"),
            hosts: Item::at("nvmet/hosts"),
            ports: Item::at("nvmet/ports"),
            subsystem,
        }
    }

    fn create_namespace(&self, device: &str) -> Result {
        self.namespace.create()?;
        // A host that reconnects to the next gateway must find the same identifiers.
        let id = self.volume.to_string();
        self.subsystem.set(
            "attr_serial",
            &format!("{:020x}", self.volume.0.as_u128() % (1 << 80)),
        )?;
        self.subsystem.set("attr_model", "Stor")?;
        self.namespace.write("device_uuid", &id)?;
        self.namespace.write("device_nguid", &id)?;
        self.namespace.write("device_path", device)?;
        self.namespace.write("enable", "1")
    }

    fn admit(&self, name: &str, secret: &str) -> Result {
        let host = self.hosts.join(name);
        host.create_own()?;
        if host.get(KEY)? != secret {
            if !host.join(KEY).exists() {
                return Err(TargetError::NoAuthentication);
            }
            if !host.is_own() {
                return Err(TargetError::ForeignHost(host.0));
            }
            // The terminator makes an empty key reach the kernel.
            host.write(KEY, &format!("{secret}\0"))?;
        }
        self.allowed.join(name).link_to(&host)
    }

    fn remove_unused_hosts(&self) -> Result {
        let _lock = lock(self.hosts_lock)?;
        let hosts = self.hosts.list()?.into_iter().map(|name| self.hosts.join(&name));
        hosts
            .filter(Item::is_own)
            .try_for_each(|host| host.remove_if_unused())
    }

    fn port(&self) -> Result<Option<Item>> {
        for id in self.ports.list()? {
            let port = self.ports.join(&id);
            if port.is_own() && port.get("addr_traddr")?.parse() == Ok(self.endpoint.portal.ip()) {
                return Ok(Some(port));
            }
        }
        Ok(None)
    }

    fn create_port(&self) -> Result<Item> {
        for id in FIRST_PORT_ID..u16::MAX {
            let port = self.ports.join(&id.to_string());
            if port.create_own()? {
                port.write("addr_traddr", &self.endpoint.portal.ip().to_string())?;
                return Ok(port);
            }
        }
        Err(TargetError::PortInUse(self.endpoint.portal))
    }

    fn listener(&self, port: &Item) -> Item {
        port.join("subsystems").join(&self.endpoint.name)
    }
}

impl KernelTarget for Nvmet<'_> {
    fn exists(&self) -> bool {
        self.subsystem.exists()
    }

    fn configure(&self, device: &str, initiators: &Initiators) -> Result {
        if self.namespace.get("enable")? != "1" {
            self.create_namespace(device)?;
        }
        if self.namespace.get("device_path")? != device {
            return Err(TargetError::OtherDevice);
        }
        // Without this attribute, a host sees a new size when it rescans.
        if self.namespace.join("revalidate_size").exists() {
            self.namespace.write("revalidate_size", "1")?;
        }
        self.subsystem.set("attr_allow_any_host", "0")?;
        for name in self.allowed.list()? {
            if !initiators.0.contains_key(&name) {
                // nvmet checks a host only when it connects, and cannot disconnect a single one.
                self.disconnect()?;
                self.allowed.join(&name).unlink()?;
            }
        }
        self.remove_unused_hosts()?;
        // Keys are readable by every user, who could open one before its own directory is protected.
        self.hosts.set_mode(0o700)?;
        let _lock = lock(self.hosts_lock)?;
        initiators
            .0
            .iter()
            .try_for_each(|(name, secret)| self.admit(name, secret))
    }

    fn is_listening(&self) -> Result<bool> {
        Ok(self.port()?.is_some_and(|port| self.listener(&port).exists()))
    }

    fn listen(&self) -> Result {
        let port = self.port()?.map_or_else(|| self.create_port(), Ok)?;
        let portal = self.endpoint.portal;
        port.set("addr_trtype", "tcp")?;
        port.set("addr_adrfam", if portal.is_ipv4() { "ipv4" } else { "ipv6" })?;
        port.set("addr_trsvcid", &portal.port().to_string())?;
        self.listener(&port).link_to(&self.subsystem)
    }

    fn disconnect(&self) -> Result {
        self.port()?.map_or(Ok(()), |port| self.listener(&port).unlink())
    }

    fn remove(&self) -> Result {
        if let Some(port) = self.port()? {
            port.remove_if_unused()?;
        }
        // Writing 0 to `enable` would wait for I/O with a lock that the connects to all subsystems need.
        self.namespace.remove()?;
        for name in self.allowed.list()? {
            self.allowed.join(&name).unlink()?;
        }
        self.subsystem.remove()?;
        self.remove_unused_hosts()
    }
}
