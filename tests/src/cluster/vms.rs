//! Diskless nodes in virtual machines, which join a cluster on simulated machines. Only what needs the guest's
//! kernel pays for its slow system calls.

use std::fmt::Write as _;

use stor_api::objects::NodeState;

use super::{CONTROLLERS, Cluster};
use crate::network::PEER_PORT;
use crate::vm::{self, Kernel, Setup, Share, Vm};

/// An image is sparse. It has room for a pool.
const DISK_BYTES: u64 = 512 << 20;

impl Cluster {
    /// Boots a VM on the cluster's network. It shares [`Cluster::scratch`] under the same path, and its
    /// `/var/lib/stor` is a disk that the next VM of this name inherits. So are the blank `/dev/ubdb` to `/dev/ubdd`.
    pub fn boot(&self, name: &str, kernel: Kernel) -> anyhow::Result<Vm> {
        let disks = ["a", "b", "c", "d"].map(|letter| self.root.join(format!("{name}-{letter}.img")));
        let is_new = !disks.iter().all(|disk| disk.exists());
        for disk in disks.iter().filter(|_| is_new) {
            vm::disk(disk, DISK_BYTES)?;
        }
        let setup = Setup {
            kernel,
            disks: disks.into(),
            shares: vec![Share {
                host: self.scratch(),
                guest: self.scratch(),
            }],
            ..Setup::default()
        };
        let mut vm = Vm::start_on(self.network()?, name, &setup)?;
        if is_new {
            vm.run("mkfs.ext4 -q -E nodiscard /dev/ubda")?;
        }
        vm.run("mkdir -p /var/lib/stor && mount /dev/ubda /var/lib/stor")?;
        Ok(vm)
    }

    /// Starts the agent in the VM `name`, and waits until its node is online. The first call creates a diskless
    /// node, unless the test has created the node and its token.
    /// The agent's pid is in the VM's `/run/agent.pid`, and its log is with those of the other daemons.
    pub fn start_agent_in(&self, vm: &mut Vm, name: &str, options: &str) -> anyhow::Result<()> {
        if self.run(self.client.node(name)).is_err() {
            self.register_node(name)?;
        }
        let mut command = format!(
            "{} run {options} --node {name} --state-dir /var/lib/stor/satellite --join-token-file {}",
            self.program("stor-satellite").display(),
            self.token_file(name).display()
        );
        for controller in CONTROLLERS {
            write!(
                command,
                " --controller https://{}:{PEER_PORT}",
                self.address(controller)?
            )?;
        }
        // The guest caches writes to a shared file until it is closed, so each line opens the log again.
        vm.run(&format!(
            r#"{command} &> >(while IFS= read -r line; do echo "$line" >>{}/log/{name}.log; done) &
            echo $! >/run/agent.pid"#,
            self.dir().display()
        ))?;
        self.wait_node(name, NodeState::Online)
    }
}
