//! Shutdown of a quickstart cluster.
//!
//! Guarantees: an engine whose device is in use is never killed. The shutdown waits for it, then leaves it
//! running and reports it; I/O on the device blocks until the next start and then resumes. All other
//! processes are stopped or killed, and their pid files are removed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use stor_api::client::Filter;

use super::{Cluster, Daemon, note, process};
use crate::quickstart::POLL_INTERVAL;
use crate::quickstart::engine::{self, Engine};

/// Time allowed for a satellite to stop. It waits for devices that are in use, drains and flushes, and then
/// leaves any device that is still in use.
const SATELLITE_STOP_TIMEOUT: Duration = Duration::from_secs(30);
const CONTROLLER_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for looking up the names of volumes in use. If it expires, their ids are printed instead.
const NAME_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Stops the cluster in order: first the diskless node, whose engines still need the replicas, then the
    /// storage nodes, and last the controllers, to which both report their shutdown. Processes that do not
    /// exit are killed, except engines whose device is in use.
    pub(crate) async fn stop(&mut self) {
        self.report_volumes_in_use().await;
        let (storage, diskless): (Vec<&Daemon>, Vec<&Daemon>) = self
            .satellites
            .iter()
            .partition(|s| self.record.satellites.get(&s.name).is_some_and(Option::is_some));
        let controllers: Vec<&Daemon> = self.controllers.iter().collect();
        // On SIGINT a satellite also stops its engines. On SIGTERM they would keep running.
        let mut stopped_nodes = stop_daemons(&diskless, Signal::INT, SATELLITE_STOP_TIMEOUT).await;
        stopped_nodes.extend(stop_daemons(&storage, Signal::INT, SATELLITE_STOP_TIMEOUT).await);
        stop_daemons(&controllers, Signal::TERM, CONTROLLER_STOP_TIMEOUT).await;
        self.kill(&stopped_nodes).await;
    }

    /// Kills all remaining daemons and engines of this cluster and removes the pid files. Spares and reports
    /// engines whose device is in use, and engines with a device that were left running by the satellite of a
    /// node in `stopped_nodes`.
    pub(crate) async fn kill(&self, stopped_nodes: &[String]) {
        let dir = self.layout.dir();
        let kept: Vec<Engine> = engine::with_device(dir)
            .into_iter()
            .filter(|engine| must_keep_running(engine, stopped_nodes))
            .collect();
        let others = || {
            let mut pids = process::all(dir);
            pids.retain(|pid| kept.iter().all(|engine| engine.pid != *pid));
            pids
        };
        for pid in others() {
            process::signal(pid, Signal::KILL, dir);
        }
        let deadline = Instant::now() + KILL_TIMEOUT;
        while !others().is_empty() && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        for daemon in self.controllers.iter().chain(&self.satellites) {
            daemon.remove_stale_pid_file();
        }
        if kept.is_empty() {
            return;
        }
        for engine in &kept {
            note(&format!(
                "{}; its engine (process {}) is left running",
                self.in_use_message(engine),
                engine.pid
            ));
        }
        note(&format!(
            "I/O on these devices is blocked until you restart the cluster: storctl quickstart --dir {}",
            dir.display()
        ));
    }

    /// Reports immediately which volumes are in use and will delay the shutdown.
    async fn report_volumes_in_use(&mut self) {
        let used: Vec<Engine> = engine::with_device(self.layout.dir())
            .into_iter()
            .filter(|engine| !engine.users.is_empty())
            .collect();
        if used.is_empty() {
            return;
        }
        let volumes = self
            .client
            .with_timeout(NAME_LOOKUP_TIMEOUT)
            .volumes(&Filter::default())
            .await;
        // If no controller responds, the volumes are reported by id.
        self.volumes = volumes
            .unwrap_or_default()
            .into_iter()
            .map(|volume| (volume.id, volume.name))
            .collect();
        for engine in &used {
            note(&self.in_use_message(engine));
        }
        note(
            "waiting for these devices to be released (unmount them now); a device that stays in use keeps \
             its engine running. Press Ctrl-C again to skip the wait",
        );
    }

    fn in_use_message(&self, engine: &Engine) -> String {
        in_use_message(engine, &self.volumes)
    }
}

fn in_use_message(engine: &Engine, names: &BTreeMap<String, String>) -> String {
    let name = names.get(&engine.volume).unwrap_or(&engine.volume);
    let users = if engine.users.is_empty() {
        "held open by an unknown process, possibly in a container".to_owned()
    } else {
        engine.users.join(", ")
    };
    let (node, device) = (&engine.node, engine.device.display());
    format!("volume {name} is in use on node {node}: {device} is {users}")
}

/// Whether the engine must be left running. A satellite that stops cleanly removes every unused device, so a
/// remaining device is in use even if its users are not visible from here.
fn must_keep_running(engine: &Engine, stopped_nodes: &[String]) -> bool {
    !engine.users.is_empty() || stopped_nodes.contains(&engine.node)
}

/// Signals all daemons and waits at most `limit` in total, then kills those that are still running. Returns
/// the names of the daemons that exited without being killed.
async fn stop_daemons(daemons: &[&Daemon], signal: Signal, limit: Duration) -> Vec<String> {
    let running: Vec<&&Daemon> = daemons.iter().filter(|d| d.pid().is_some()).collect();
    for daemon in &running {
        daemon.wait_for_signal_handler(signal).await;
        daemon.signal(signal);
    }
    let deadline = Instant::now() + limit;
    let mut exited = Vec::new();
    for daemon in running {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if daemon.wait_for_exit(remaining).await {
            exited.push(daemon.name.clone());
        } else {
            note(&format!("{} did not stop in time; killing it", daemon.title));
            daemon.signal(Signal::KILL);
        }
    }
    exited
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine(users: &[&str]) -> Engine {
        Engine {
            pid: 7,
            volume: "id1".into(),
            node: "k1".into(),
            device: "/dev/loop3".into(),
            users: users.iter().map(|user| (*user).to_owned()).collect(),
        }
    }

    #[test]
    fn engine_is_kept_if_device_is_in_use_or_satellite_left_it() {
        let stopped_nodes = ["k1".to_owned()];
        assert!(must_keep_running(&engine(&["mounted on /mnt"]), &[]));
        assert!(!must_keep_running(&engine(&[]), &[]));
        assert!(!must_keep_running(&engine(&[]), &["s1".to_owned()]));
        assert!(must_keep_running(&engine(&[]), &stopped_nodes));
    }

    #[test]
    fn in_use_message_names_volume_node_and_mount_point() {
        let names = [("id1".to_owned(), "db1".to_owned())].into();
        assert_eq!(
            in_use_message(&engine(&["mounted on /mnt"]), &names),
            "volume db1 is in use on node k1: /dev/loop3 is mounted on /mnt"
        );
        assert!(in_use_message(&engine(&[]), &BTreeMap::new()).starts_with("volume id1 is in use"));
    }
}
