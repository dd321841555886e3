//! A fake engine without replicas, for the agent's tests. It implements the control protocol and logs each
//! received message to the file `heard` next to its control socket. The volume's name selects its behaviour:
//!
//! * `deaf…`: ignores `Stop` and keeps running.
//! * `proposer…`: once configured, proposes to remove replica 2 on every connection until it receives the
//!   outcome.
//! * `grown…`: reports twice the size in the volume's row.
//! * `ancient…`: once configured, claims to be of release 0.4.0.
//! * any other name: serves the volume and stops cleanly.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::fs::OpenOptions;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;

use stor_replication::ids::{Milestone, ReplicaId, VolumeId};
use stor_replication::volume_row::{Change, EjectReason};
use stor_satellite_control::engine_control::{
    Config, Counters, Features, FromEngine, Report, State, ToEngine,
};

struct Engine {
    volume: VolumeId,
    fuse: Option<OwnedFd>,
    message_log: PathBuf,
    config: Option<Config>,
    has_outcome: bool,
}

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let flag_value = |name: &str| {
        args.iter()
            .position(|arg| arg == name)
            .map(|at| args[at + 1].clone())
    };
    let control = PathBuf::from(flag_value("--control").unwrap());
    let mut engine = Engine {
        volume: VolumeId(flag_value("--volume").unwrap().parse().unwrap()),
        fuse: flag_value("--fuse-fd").map(|fd| stor_device::process::inherited(fd.parse().unwrap()).unwrap()),
        message_log: control.with_file_name("heard"),
        config: None,
        has_outcome: false,
    };
    let listener = UnixListener::bind(&control).unwrap();
    loop {
        let (stream, _) = listener.accept().unwrap();
        // An error means that the agent disconnected. Wait for the next agent.
        drop(engine.serve(&stream));
    }
}

impl Engine {
    fn serve(&mut self, stream: &UnixStream) -> io::Result<()> {
        let version = if self.name().starts_with("ancient") {
            "0.4.0"
        } else {
            env!("CARGO_PKG_VERSION")
        };
        let hello = FromEngine::Hello {
            volume: self.volume,
            epoch: self.config.as_ref().map(|config| config.epoch),
            forwards: None,
            features: Features::SUPPORTED,
            version: version.to_owned(),
        };
        let fds: Vec<_> = self.fuse.iter().map(|fuse| fuse.as_fd()).collect();
        stor_device::fd_passing::send_all(stream, &frame(&hello), &fds)?;
        if self.config.is_some() {
            self.report(stream)?;
        }
        loop {
            let message = receive(stream)?;
            writeln!(
                OpenOptions::new()
                    .create(true)
                    .append(true)
                    .open(&self.message_log)?,
                "{}",
                serde_json::to_string(&message)?
            )?;
            match message {
                ToEngine::Configure(config) => {
                    self.config = Some(*config);
                    self.report(stream)?;
                }
                ToEngine::Outcome { .. } => self.has_outcome = true,
                ToEngine::ResyncNow => {}
                ToEngine::Stop if self.name().starts_with("deaf") => {}
                ToEngine::Stop | ToEngine::HandOver => {
                    send(
                        stream,
                        &FromEngine::Stopped {
                            clean: true,
                            milestone: Milestone(0),
                        },
                    )?;
                    std::process::exit(0);
                }
            }
        }
    }

    fn name(&self) -> &str {
        self.config.as_ref().map_or("", |config| &config.name)
    }

    fn report(&self, stream: &UnixStream) -> io::Result<()> {
        let report = Report {
            state: State::Serving,
            size: if self.name().starts_with("grown") {
                self.config.as_ref().map_or(0, |config| 2 * config.row.size)
            } else {
                0
            },
            reason: String::new(),
            secondaries_revision: 0,
            syncing: Vec::new(),
            counters: Counters::default(),
            snapshot: None,
            scrub: None,
            faults: Vec::new(),
            io_wait_seconds: 0,
            backlog: 0,
            resync_delays: Vec::new(),
            lost_offsets: Vec::new(),
            disputed_offset: None,
            disconnected_secondaries: Vec::new(),
            heartbeat: 0,
            lease_expiry: None,
            clients: Box::default(),
            replicas: Vec::new(),
        };
        send(stream, &FromEngine::Report(report))?;
        if self.name().starts_with("proposer") && !self.has_outcome {
            let expect = self.config.as_ref().unwrap().row.view;
            let members = vec![(ReplicaId(2), EjectReason::Unreachable)];
            let change = Change::Remove {
                expect,
                members,
                milestone: Milestone(0),
            };
            send(stream, &FromEngine::Propose { id: 1, change })?;
        }
        Ok(())
    }
}

fn frame(message: &FromEngine) -> Vec<u8> {
    let text = serde_json::to_vec(message).unwrap();
    let mut frame = u32::try_from(text.len()).unwrap().to_le_bytes().to_vec();
    frame.extend(text);
    frame
}

fn send(mut stream: &UnixStream, message: &FromEngine) -> io::Result<()> {
    stream.write_all(&frame(message))
}

fn receive(mut stream: &UnixStream) -> io::Result<ToEngine> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut text = vec![0; usize::try_from(u32::from_le_bytes(length)).unwrap()];
    stream.read_exact(&mut text)?;
    Ok(serde_json::from_slice(&text)?)
}
