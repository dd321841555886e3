//! Tests of nodes that run as containers on one machine. Each node has its own files at the same paths, but
//! all nodes see the devices of one kernel.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::fs::{self, File};
use std::io::{IoSlice, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread::JoinHandle;

use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use stor_device::{fusemount, loopdev};
use stor_replication::ids::VolumeId;
use stor_satellite::attach::device::{Devices as _, ExistingDevice, Teardown};
use stor_satellite::attach::kernel::KernelDevices;
use stor_satellite::attach::process;
use stor_satellite::state_dir::{Paths, StateDir};
use stor_transport::fuse::{self, Action, Connection, Data};
use uuid::Uuid;

const SIZE: u64 = 1 << 20;

fn volume() -> VolumeId {
    VolumeId(Uuid::from_u128(7))
}

/// Serves a FUSE connection until it is unmounted. Every read returns `byte` repeated.
fn serve(connection: OwnedFd, byte: u8) {
    let mut device = File::from(connection);
    let mut protocol = Connection::new(SIZE, false);
    let mut buffer = vec![0; fuse::READ_BUFFER];
    while let Ok(read) = device.read(&mut buffer) {
        let (header, body) = match protocol.handle(&fuse::parse(&buffer[..read]).unwrap()) {
            Action::Reply(reply) | Action::Started(reply, _) | Action::Rejected(reply, _) => (reply, vec![]),
            Action::NoReply => continue,
            Action::Data(Data::Read { unique, len, .. }) => {
                (fuse::read_header(unique, len).to_vec(), vec![byte; len as usize])
            }
            Action::Data(Data::Write { unique, .. }) => (fuse::written(unique, 0).to_vec(), vec![]),
            Action::Data(
                Data::Flush { unique } | Data::Discard { unique, .. } | Data::Zero { unique, .. },
            ) => (fuse::done(unique).to_vec(), vec![]),
        };
        // The process that sent the request may have exited.
        _ = device.write_vectored(&[IoSlice::new(&header), IoSlice::new(&body)]);
    }
}

/// The parts of an agent that these tests need.
struct Agent {
    paths: Paths,
    devices: KernelDevices,
}

type Work = Box<dyn FnOnce(&Agent) + Send>;

impl Agent {
    fn take_down(&self, how: Teardown) {
        self.devices.take_down(volume(), "db", how).unwrap();
    }
}

/// A simulated node: a thread with a private mount namespace, in which the node's own directory is
/// bind-mounted on the common state directory path.
struct Node {
    work: Option<mpsc::SyncSender<Work>>,
    thread: Option<JoinHandle<()>>,
}

impl Node {
    fn new(name: &'static str, state_dir: &Path) -> Self {
        let (work, jobs) = mpsc::sync_channel::<Work>(1);
        let state_dir = state_dir.to_owned();
        let thread = std::thread::spawn(move || {
            #[expect(
                deprecated,
                reason = "the function is unsafe only for file descriptors, which stay shared here"
            )]
            rustix::thread::unshare(rustix::thread::UnshareFlags::NEWNS).unwrap();
            mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
            let private_dir = state_dir.with_file_name(name);
            fs::create_dir(&private_dir).unwrap();
            mount_bind(&private_dir, &state_dir).unwrap();
            let state = StateDir::open(&state_dir, name).unwrap();
            let paths = state.paths().clone();
            let devices = KernelDevices::new(paths.clone(), state_dir.join("dev"));
            let agent = Agent { paths, devices };
            for job in jobs {
                job(&agent);
            }
            // Clean up whether the test passed or failed.
            agent.take_down(Teardown::Forced);
        });
        Self {
            work: Some(work),
            thread: Some(thread),
        }
    }

    fn call<T: Send + 'static>(&self, job: impl FnOnce(&Agent) -> T + Send + 'static) -> T {
        let (sender, receiver) = mpsc::sync_channel(1);
        let job = Box::new(move |agent: &Agent| sender.send(job(agent)).unwrap());
        self.work.as_ref().unwrap().send(job).unwrap();
        receiver.recv().unwrap()
    }

    fn mount(&self, byte: u8) {
        let connection = self.call(|agent| agent.devices.mount(volume()).unwrap());
        std::thread::spawn(move || serve(connection, byte));
    }

    /// Attaches the volume and returns the path of its loop device.
    fn attach(&self) -> PathBuf {
        let link = self.call(|agent| agent.devices.attach(volume(), "db", 4096, false).unwrap());
        self.call(move |_| fs::read_link(link)).unwrap()
    }

    fn find(&self) -> ExistingDevice {
        self.call(|agent| agent.devices.find(volume()).unwrap())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.work.take());
        let joined = self.thread.take().unwrap().join();
        assert!(joined.is_ok() || std::thread::panicking());
    }
}

/// Starts two nodes with the same state directory path. Records a skip and returns `None` if this machine has
/// no loop devices or no FUSE.
fn nodes(directory: &Path) -> Option<[Node; 2]> {
    let missing = loopdev::is_available().map_err(|error| error.to_string());
    let missing = missing.and_then(|()| fusemount::is_available().map_err(|error| error.to_string()));
    if let Err(missing) = missing {
        stor_test_support::skipped("one_kernel", missing);
        return None;
    }
    let state_dir = directory.join("state");
    fs::create_dir(&state_dir).unwrap();
    Some(["k1", "k2"].map(|name| Node::new(name, &state_dir)))
}

fn first_byte(device: &Path) -> u8 {
    let mut byte = [0];
    File::open(device).unwrap().read_exact_at(&mut byte, 0).unwrap();
    byte[0]
}

const LOOP: ExistingDevice = ExistingDevice::Loop { read_only: false };

#[test]
fn nodes_sharing_kernel_ignore_each_others_loop_devices() {
    let directory = tempfile::tempdir().unwrap();
    let Some([one, two]) = nodes(directory.path()) else {
        return;
    };
    one.mount(1);
    let first = one.attach();
    assert_eq!((one.find(), two.find()), (LOOP, ExistingDevice::Nothing));
    two.call(|agent| agent.take_down(Teardown::Graceful(None)));
    assert_eq!(one.find(), LOOP);
    // The volume moves to the second node before the first node has released it.
    two.mount(2);
    assert_eq!(two.find(), ExistingDevice::Mount);
    let second = two.attach();
    assert_eq!((first_byte(&first), first_byte(&second)), (1, 2));
    one.call(|agent| agent.take_down(Teardown::Graceful(None)));
    assert_eq!((one.find(), two.find()), (ExistingDevice::Nothing, LOOP));
    assert_eq!(first_byte(&second), 2);
}

/// Containers may also see each other's processes, as those of `deploy/systemd` do.
#[test]
fn engines_of_other_nodes_are_not_treated_as_leftovers() {
    let directory = tempfile::tempdir().unwrap();
    let Some([one, two]) = nodes(directory.path()) else {
        return;
    };
    let mut engine = one.call(|agent| {
        let root = agent.paths.root();
        fs::write(root.join("engine"), "echo runs; read -r end").unwrap();
        let control = agent.paths.control_socket(volume());
        let mut command = Command::new("sh");
        let command = command.args(["engine", "--volume", &volume().to_string(), "--control"]);
        let command = command.arg(control).current_dir(root);
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.spawn().unwrap()
    });
    let mut output = [0; 4];
    engine.stdout.take().unwrap().read_exact(&mut output).unwrap();
    let running = |node: &Node| node.call(|agent| process::running(&agent.paths).unwrap());
    let (of_one, of_two) = (running(&one), running(&two));
    drop(engine.stdin.take());
    engine.wait().unwrap();
    let found: Vec<_> = of_one
        .iter()
        .map(|(volume, process)| (*volume, process.pid().unsigned_abs()))
        .collect();
    assert_eq!(found, [(volume(), engine.id())]);
    assert!(of_two.is_empty(), "{of_two:?}");
}
