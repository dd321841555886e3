//! Nodes that are containers of one machine: each has its own files at the same paths, and all see one kernel's devices.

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
use stor_device::fusemount::{self, MountOptions};
use stor_device::loopdev::{self, AttachOptions};
use stor_replication::ids::VolumeId;
use stor_satellite::attach::device::{Devices as _, Ending, Found};
use stor_satellite::attach::kernel::KernelDevices;
use stor_satellite::attach::process;
use stor_satellite::state_dir::{Paths, StateDir};
use stor_transport::fuse::{self, Answer, Connection, Data};
use uuid::Uuid;

const SIZE: u64 = 1 << 20;

fn volume() -> VolumeId {
    VolumeId(Uuid::from_u128(7))
}

/// Answers reads with one byte again and again, until the mount is gone.
fn serve(connection: OwnedFd, byte: u8) {
    let mut device = File::from(connection);
    let mut protocol = Connection::new(SIZE, false);
    let mut buffer = vec![0; fuse::READ_BUFFER];
    while let Ok(read) = device.read(&mut buffer) {
        let (head, body) = match protocol.answer(&fuse::parse(&buffer[..read]).unwrap()) {
            Answer::Reply(reply) | Answer::Started(reply, _) | Answer::Refused(reply, _) => (reply, vec![]),
            Answer::Nothing => continue,
            Answer::Data(Data::Read { unique, len, .. }) => {
                (fuse::read_header(unique, len).to_vec(), vec![byte; len as usize])
            }
            Answer::Data(Data::Write { unique, .. }) => (fuse::written(unique, 0).to_vec(), vec![]),
            Answer::Data(
                Data::Flush { unique } | Data::Discard { unique, .. } | Data::Zero { unique, .. },
            ) => (fuse::done(unique).to_vec(), vec![]),
        };
        // Whoever asked may be gone.
        _ = device.write_vectored(&[IoSlice::new(&head), IoSlice::new(&body)]);
    }
}

/// What an agent has.
struct Agent {
    paths: Paths,
    devices: KernelDevices,
}

type Work = Box<dyn FnOnce(&Agent) + Send>;

impl Agent {
    fn take_down(&self, how: Ending) {
        self.devices.take_down(volume(), "db", how).unwrap();
    }
}

/// A thread with mounts of its own, in which `place` is its own directory.
struct Node {
    work: Option<mpsc::SyncSender<Work>>,
    thread: Option<JoinHandle<()>>,
}

impl Node {
    fn new(name: &'static str, place: &Path) -> Self {
        let (work, orders) = mpsc::sync_channel::<Work>(1);
        let place = place.to_owned();
        let thread = std::thread::spawn(move || {
            #[expect(deprecated, reason = "it is unsafe for descriptors, which stay shared")]
            rustix::thread::unshare(rustix::thread::UnshareFlags::NEWNS).unwrap();
            mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
            let own = place.with_file_name(name);
            fs::create_dir(&own).unwrap();
            mount_bind(&own, &place).unwrap();
            let state = StateDir::open(&place, name).unwrap();
            let paths = state.paths().clone();
            let devices = KernelDevices::new(paths.clone(), place.join("dev"));
            let agent = Agent { paths, devices };
            for order in orders {
                order(&agent);
            }
            // However the test ended.
            agent.take_down(Ending::ByForce);
        });
        Self {
            work: Some(work),
            thread: Some(thread),
        }
    }

    fn ask<T: Send + 'static>(&self, order: impl FnOnce(&Agent) -> T + Send + 'static) -> T {
        let (answer, answered) = mpsc::sync_channel(1);
        let order = Box::new(move |agent: &Agent| answer.send(order(agent)).unwrap());
        self.work.as_ref().unwrap().send(order).unwrap();
        answered.recv().unwrap()
    }

    fn mount(&self, byte: u8) {
        let connection = self.ask(|agent| agent.devices.mount(volume()).unwrap());
        std::thread::spawn(move || serve(connection, byte));
    }

    /// The loop device that it has the volume as.
    fn attach(&self) -> PathBuf {
        let link = self.ask(|agent| agent.devices.attach(volume(), "db", false).unwrap());
        self.ask(move |_| fs::read_link(link)).unwrap()
    }

    fn find(&self) -> Found {
        self.ask(|agent| agent.devices.find(volume()).unwrap())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.work.take());
        let ended = self.thread.take().unwrap().join();
        assert!(ended.is_ok() || std::thread::panicking());
    }
}

/// Two nodes, with the state directory at the same place; `None`, and a word, where this machine cannot.
fn nodes(directory: &Path) -> Option<[Node; 2]> {
    let missing = loopdev::is_available().map_err(|error| error.to_string());
    let missing = missing.and_then(|()| fusemount::is_available().map_err(|error| error.to_string()));
    if let Err(missing) = missing {
        stor_test_support::skipped("one_kernel", missing);
        return None;
    }
    let place = directory.join("state");
    fs::create_dir(&place).unwrap();
    Some(["k1", "k2"].map(|name| Node::new(name, &place)))
}

fn first_byte(device: &Path) -> u8 {
    let mut byte = [0];
    File::open(device).unwrap().read_exact_at(&mut byte, 0).unwrap();
    byte[0]
}

const LOOP: Found = Found::Loop { read_only: false };

#[test]
fn nodes_on_one_kernel_leave_each_others_loop_devices_alone() {
    let directory = tempfile::tempdir().unwrap();
    let Some([one, two]) = nodes(directory.path()) else {
        return;
    };
    one.mount(1);
    let first = one.attach();
    assert_eq!((one.find(), two.find()), (LOOP, Found::Nothing));
    two.ask(|agent| agent.take_down(Ending::InOrder(None)));
    assert_eq!(one.find(), LOOP);
    // The volume comes to the other node before the first has let go of it.
    two.mount(2);
    assert_eq!(two.find(), Found::Mount);
    let second = two.attach();
    assert_eq!((first_byte(&first), first_byte(&second)), (1, 2));
    one.ask(|agent| agent.take_down(Ending::InOrder(None)));
    assert_eq!((one.find(), two.find()), (Found::Nothing, LOOP));
    assert_eq!(first_byte(&second), 2);
}

/// What versions before the node's name was in the path of a mount made goes on, and is taken down as ever.
#[test]
fn a_device_of_an_earlier_version_is_its_nodes() {
    let directory = tempfile::tempdir().unwrap();
    let Some([one, two]) = nodes(directory.path()) else {
        return;
    };
    let (connection, first) = one.ask(|agent| {
        let at = agent.paths.old_mount_point(volume());
        fs::create_dir(&at).unwrap();
        let connection = fusemount::mount(&at, MountOptions::default()).unwrap();
        let served = connection.try_clone().unwrap();
        std::thread::spawn(move || serve(served, 1));
        let file = at.join("volume");
        let opened = File::options().read(true).write(true).open(&file).unwrap();
        let device = loopdev::attach(&opened, &file, AttachOptions::default()).unwrap();
        (connection, device.path)
    });
    drop(connection);
    assert_eq!((one.find(), two.find()), (LOOP, Found::Nothing));
    assert_eq!(one.attach(), first, "it has one already");
    two.mount(2);
    assert_ne!(two.attach(), first);
    one.ask(|agent| agent.take_down(Ending::InOrder(None)));
    assert_eq!((one.find(), two.find()), (Found::Nothing, LOOP));
    let left = one.ask(|agent| fs::read_dir(agent.paths.fuse()).unwrap().count());
    assert_eq!(left, 0);
}

/// Containers may see each other's processes as well, as those of `deploy/systemd` do.
#[test]
fn engines_of_other_nodes_are_not_taken_for_left_behind() {
    let directory = tempfile::tempdir().unwrap();
    let Some([one, two]) = nodes(directory.path()) else {
        return;
    };
    let mut engine = one.ask(|agent| {
        let root = agent.paths.root();
        fs::write(root.join("engine"), "echo runs; read -r end").unwrap();
        let control = agent.paths.control_socket(volume());
        let mut command = Command::new("sh");
        let command = command.args(["engine", "--volume", &volume().to_string(), "--control"]);
        let command = command.arg(control).current_dir(root);
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.spawn().unwrap()
    });
    let mut runs = [0; 4];
    engine.stdout.take().unwrap().read_exact(&mut runs).unwrap();
    let running = |node: &Node| node.ask(|agent| process::running(&agent.paths).unwrap());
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
