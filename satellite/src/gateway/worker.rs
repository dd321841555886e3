//! The thread that runs one target's [`Service`] on this machine.

use std::fs;
use std::io::{self, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::Duration;

use stor_host::atomic_file::{self, OWNER_ONLY};
use tokio::sync::watch;

use super::address::FloatingAddress;
use super::error::{Result, TargetError, file_error};
use super::job::{self, Job, Location};
use super::service::{Host, Progress, Service, Wish};
use super::spec::Endpoint;
use super::support;

const IDLE_INTERVAL: Duration = Duration::from_millis(500);
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns a command without arguments that runs the satellite's binary.
pub(crate) type Launcher = Arc<dyn Fn() -> io::Result<Command> + Send + Sync>;

/// The handle of a target's thread. Dropping it ends the thread, and leaves the target to the next agent.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) endpoint: Endpoint,
    /// Closed once the target has been removed.
    pub(super) progress: watch::Receiver<Progress>,
    wish: watch::Sender<Wish>,
    thread: Thread,
}

impl Worker {
    pub(super) fn start(location: Location, launcher: Launcher) -> io::Result<Self> {
        let (wish, wishes) = watch::channel(Wish::default());
        let (reports, progress) = watch::channel(Progress::default());
        let endpoint = location.endpoint.clone();
        let machine = Machine {
            address: FloatingAddress(endpoint.portal.ip()),
            location,
            launcher,
            child: None,
        };
        let handle = thread::Builder::new()
            .name("target".to_owned())
            .spawn(move || machine.run(&wishes, &reports))?;
        Ok(Self {
            endpoint,
            progress,
            wish,
            thread: handle.thread().clone(),
        })
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Wish)) {
        self.wish.send_modify(change);
        self.thread.unpark();
    }
}

struct Machine {
    location: Location,
    address: FloatingAddress,
    launcher: Launcher,
    child: Option<Child>,
}

impl Machine {
    fn run(mut self, wishes: &watch::Receiver<Wish>, reports: &watch::Sender<Progress>) {
        let (mut service, volume) = (Service::default(), self.location.volume);
        while !reports.is_closed() {
            let wish = wishes.borrow().clone();
            let Some(progress) = service.advance(&wish, &mut self) else {
                // A record that stays only makes the next agent repeat the removal.
                drop(fs::remove_file(&self.location.record));
                tracing::info!(%volume, "target removed");
                return;
            };
            if *reports.borrow() != progress {
                let (status, portal) = (&progress.status, self.location.endpoint.portal);
                if status.error.is_empty() {
                    tracing::info!(%volume, %portal, state = ?status.state(), revision = status.revision, "target state changed");
                } else if status.error != reports.borrow().status.error {
                    tracing::warn!(%volume, %portal, reason = status.error, "target failed; will retry");
                }
                reports.send_replace(progress);
            }
            thread::park_timeout(if service.has_job() {
                JOB_POLL_INTERVAL
            } else {
                IDLE_INTERVAL
            });
        }
    }

    fn spawn(&self, job: &Job) -> io::Result<Child> {
        let request = serde_json::to_vec(&(&self.location, job))?;
        let mut child = (self.launcher)()?
            .arg(job::COMMAND)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        // A process that does not get its request fails.
        drop(child.stdin.take().map(|mut input| input.write_all(&request)));
        Ok(child)
    }
}

impl Host for Machine {
    fn now(&self) -> Duration {
        stor_device::clock::boottime()
    }

    fn probe(&mut self, takeover: bool) -> Result {
        support::check_privileges()?;
        self.address.probe(takeover)
    }

    fn assign(&mut self) -> Result {
        self.address.assign()
    }

    fn announce(&mut self) -> Result {
        self.address.announce()
    }

    fn withdraw(&mut self) -> Result {
        self.address.withdraw()
    }

    fn start(&mut self, job: &Job) -> Result {
        let Location { record, endpoint, .. } = &self.location;
        if matches!(job, Job::Configure { .. }) && super::recorded(record).as_ref() != Some(endpoint) {
            let text = serde_json::to_vec(endpoint).map_err(io::Error::from);
            text.and_then(|text| atomic_file::replace(record, &text, OWNER_ONLY))
                .map_err(file_error("write", record))?;
        }
        self.child = Some(self.spawn(job).map_err(TargetError::Process)?);
        Ok(())
    }

    fn poll(&mut self) -> Option<Result> {
        let child = self
            .child
            .take_if(|child| !matches!(child.try_wait(), Ok(None)))?;
        Some(match child.wait_with_output() {
            Ok(output) if output.status.success() => Ok(()),
            Ok(output) if output.stdout.is_empty() => {
                Err(TargetError::Process(io::Error::other(output.status.to_string())))
            }
            Ok(output) => Err(TargetError::Job(
                String::from_utf8_lossy(&output.stdout).trim().to_owned(),
            )),
            Err(error) => Err(TargetError::Process(error)),
        })
    }
}
