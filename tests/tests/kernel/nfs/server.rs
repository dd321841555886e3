//! The processes of a server pod, in the network namespace of its node.

use std::fs::{self, File};
use std::io::Read as _;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::process::Signal;
use stor_tests::cluster::built;
use stor_tests::kubernetes::PROGRAM;
use stor_tests::{process, wait};

use super::{Export, MOUNT_KEY, NODES};

pub(super) const GANESHA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/nfs/ganesha");
pub(super) const STATUS_PORT: u16 = 2050;
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// The files that `tests/nfs/build-ganesha` provides.
pub(super) fn ganesha_root() -> PathBuf {
    let home = std::env::home_dir().unwrap_or_default();
    home.join(".cache/stor/ganesha/root")
}

pub(super) struct Server<'a> {
    export: &'a Export<'a>,
    node: usize,
    machine: &'static str,
    directory: PathBuf,
    log: PathBuf,
    supervisor: Child,
}

impl<'a> Server<'a> {
    /// Attaches the volume to a node, starts the server there, and then gives it the export's address.
    pub(super) fn start(export: &'a Export<'a>, node: usize) -> anyhow::Result<Self> {
        let (claim, kubernetes) = (export.claim, export.claim.kubernetes());
        let machine = *NODES.get(node).context("no such node")?;
        claim.attach(node, false)?;
        let directory = kubernetes.dir().join(format!("nfs-{machine}"));
        let log = kubernetes.cluster().dir().join(format!("log/nfs-{machine}.log"));
        let output = File::options().append(true).create(true).open(&log)?;
        let [key, keyless] = ["key", "keyless"].map(|one| export.clients_file().with_extension(one));
        fs::write(&key, MOUNT_KEY)?;
        File::options().append(true).create(true).open(&keyless)?;
        let supervisor = export
            .command_on(machine)
            .args([
                "unshare",
                "--uts",
                "sh",
                "-c",
                r#"hostname "$0" && exec "$@""#,
                machine,
            ])
            .arg(built(PROGRAM)?)
            .args(["nfs-server", "--volume", claim.id()])
            .args(["--fs-type", claim.access.file_system.unwrap_or_default()])
            .args(["--ganesha", GANESHA])
            .arg("--satellite")
            .arg(kubernetes.node(node)?.state.join("local.sock"))
            .arg("--clients-file")
            .arg(export.clients_file())
            .arg("--mount-key-file")
            .arg(key)
            .arg("--keyless-clients-file")
            .arg(keyless)
            .arg("--directory")
            .arg(&directory)
            .env("GANESHA_ROOT", ganesha_root())
            .env("SERVER_DIRECTORY", &directory)
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        let mut server = Self {
            export,
            node,
            machine,
            directory,
            log,
            supervisor,
        };
        server.wait_for_status_other_than("")?;
        server.ip(&format!("address replace {}/24 dev eth0", export.address()))?;
        Ok(server)
    }

    /// Waits until the server serves, and returns the hash of its list of clients.
    fn wait_for_status_other_than(&mut self, old: &str) -> anyhow::Result<String> {
        let address = (self.export.network.address(self.machine)?, STATUS_PORT);
        let mut status = String::new();
        wait::until(wait::LONG, "the NFS server is ready", || {
            let is_running = self.supervisor.try_wait()?.is_none();
            ensure!(
                is_running,
                "the server has exited: {}",
                fs::read_to_string(&self.log)?
            );
            let Ok(mut stream) = TcpStream::connect(&address) else {
                return Ok(false);
            };
            stream.set_read_timeout(Some(STATUS_TIMEOUT))?;
            status.clear();
            Ok(stream.read_to_string(&mut status).is_ok_and(|bytes| bytes > 0) && status != old)
        })?;
        Ok(status)
    }

    /// Changes the list of clients, and waits until the server reports that it applies.
    pub(super) fn admit(&mut self, clients: &[&str]) -> anyhow::Result<()> {
        let old = self.wait_for_status_other_than("")?;
        self.export.list_clients(clients)?;
        self.wait_for_status_other_than(&old).map(drop)
    }

    fn ip(&self, arguments: &str) -> anyhow::Result<()> {
        let mut command = self.export.command_on(self.machine);
        let status = command.arg("ip").args(arguments.split(' ')).status()?;
        ensure!(status.success(), "`ip {arguments}` failed");
        Ok(())
    }

    /// Removes the export's address. Connections to it fall silent.
    pub(super) fn withdraw(&self) -> anyhow::Result<()> {
        self.ip(&format!("address delete {}/24 dev eth0", self.export.address()))
    }

    /// Signals every process of the server's node.
    pub(super) fn signal_node(&self, signal: Signal) -> anyhow::Result<()> {
        let state = &self.export.claim.kubernetes().node(self.node)?.state;
        for directory in [state, &self.directory] {
            for pid in process::all_of(directory) {
                // A child may have exited with its parent.
                _ = process::signal(pid, signal, directory);
            }
        }
        Ok(())
    }

    pub(super) fn cut_power(mut self) -> anyhow::Result<()> {
        self.withdraw()?;
        self.signal_node(Signal::KILL)?;
        self.supervisor.wait()?;
        Ok(())
    }

    pub(super) fn kill_ganesha(&self) -> anyhow::Result<()> {
        let pids = process::all_of(&self.directory.join("ganesha.conf"));
        process::kill(*pids.first().context("Ganesha is not running")?, &self.directory)
    }

    /// Stops the server as the kubelet does, and detaches the volume.
    pub(super) fn stop(mut self) -> anyhow::Result<()> {
        process::signal(self.supervisor.id().try_into()?, Signal::TERM, &self.directory)?;
        let status = self.wait_for_exit()?;
        ensure!(status.success(), "the server ended with {status}");
        ensure!(
            !fs::read_to_string(&self.log)?.contains(MOUNT_KEY),
            "the log has the key"
        );
        self.withdraw()?;
        self.export.claim.detach(self.node)
    }

    /// Waits until the supervisor exits, and checks that it leaves no process or mount.
    pub(super) fn wait_for_exit(&mut self) -> anyhow::Result<ExitStatus> {
        let status = wait::that(wait::LONG, "the NFS server exits", || {
            Ok(self.supervisor.try_wait()?.ok_or_else(|| "it runs".to_owned()))
        })?;
        wait::until(wait::LONG, "Ganesha exits", || {
            Ok(process::all_of(&self.directory).is_empty())
        })?;
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        ensure!(!mounts.contains(&*self.directory.to_string_lossy()), "{mounts}");
        Ok(status)
    }
}
