//! PostgreSQL with checksums, small caches and frequent checkpoints.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::{Database, TABLES, query};
use crate::wait;

/// The directory in which Debian installs the binaries of each version.
const INSTALL_DIR: &str = "/usr/lib/postgresql";
/// The user that runs PostgreSQL, which refuses to run as root.
const USER: &str = "postgres";

/// A PostgreSQL instance with its data directory on the volume.
#[derive(Debug)]
pub struct Postgres {
    data: PathBuf,
    /// The directory of the server's socket. It is not on the volume.
    sockets: tempfile::TempDir,
    server: Option<Child>,
}

impl Postgres {
    fn bin_dir() -> anyhow::Result<PathBuf> {
        let versions =
            std::fs::read_dir(INSTALL_DIR).with_context(|| format!("cannot read directory {INSTALL_DIR}"))?;
        let mut found: Vec<PathBuf> = versions
            .flatten()
            .map(|entry| entry.path().join("bin"))
            .filter(|bin| bin.join("initdb").exists() && bin.join("pg_amcheck").exists())
            .collect();
        found.sort();
        found
            .pop()
            .with_context(|| format!("no version in {INSTALL_DIR} has initdb and pg_amcheck"))
    }

    /// Returns a command that runs a PostgreSQL binary as the database user.
    fn program(name: &str) -> anyhow::Result<Command> {
        let mut command = Command::new("setpriv");
        command.args([
            &format!("--reuid={USER}"),
            &format!("--regid={USER}"),
            "--clear-groups",
        ]);
        command
            .arg(Self::bin_dir()?.join(name))
            .stdin(Stdio::null())
            .current_dir("/");
        Ok(command)
    }

    fn run(name: &str, args: &[&str]) -> anyhow::Result<()> {
        let output = Self::program(name)?.args(args).output()?;
        ensure!(
            output.status.success(),
            "{name} {}: {}{}",
            args.join(" "),
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Creates the tables of pgbench, and starts a load that lasts until the server stops.
    pub fn start_pgbench(&self) -> anyhow::Result<Child> {
        let server = ["-h", &self.socket_dir(), "-U", USER];
        Self::run("pgbench", &[&server[..], &["--initialize"]].concat())?;
        let mut load = Self::program("pgbench")?;
        load.args(server)
            .args(["--client=2", "--rate=100", "--time=3600"]);
        let load = load.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        wait::until(wait::LONG, "pgbench has committed", || {
            Ok(query(self, "select count(*) > 0 from pgbench_history;")?.trim() == "t")
        })?;
        Ok(load)
    }

    /// Checks that pgbench has made transactions, and that each is in all of its tables or in none.
    pub fn check_pgbench(&self) -> anyhow::Result<()> {
        let sums = query(
            self,
            "select sum(delta) from pgbench_history union select sum(abalance) from pgbench_accounts union \
             select sum(tbalance) from pgbench_tellers union select sum(bbalance) from pgbench_branches;",
        )?;
        ensure!(sums.lines().count() == 1, "the balances differ: {sums:?}");
        Ok(())
    }

    fn socket_dir(&self) -> String {
        self.sockets.path().display().to_string()
    }

    /// Returns all server processes. They are identified by their working directory.
    fn processes(&self) -> Vec<i32> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        entries
            .filter(|entry| std::fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd == self.data))
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect()
    }

    fn log(&self) -> PathBuf {
        self.sockets.path().join("log")
    }
}

impl Database for Postgres {
    fn missing() -> Option<String> {
        let user = Command::new("id")
            .arg(USER)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        if !user.is_ok_and(|status| status.success()) {
            return Some(format!("a user {USER} (package postgresql)"));
        }
        Self::bin_dir()
            .err()
            .map(|error| format!("{error:#} (package postgresql)"))
    }

    fn create(tree: &Path) -> anyhow::Result<Self> {
        let data = tree.join("data");
        std::fs::create_dir(&data)?;
        let sockets = tempfile::Builder::new()
            .prefix("stor-pg-")
            .tempdir_in("/var/tmp")?;
        for path in [data.as_path(), sockets.path()] {
            let output = Command::new("chown").arg(USER).arg(path).output()?;
            ensure!(output.status.success(), "chown: {output:?}");
        }
        let data_dir = data.display().to_string();
        // Let initdb sync its files. An unmount may not sync them if the file system is also mounted in
        // another mount namespace.
        let args = "--data-checksums --no-locale -E UTF8 -A trust -D";
        let args: Vec<&str> = args.split(' ').chain([data_dir.as_str()]).collect();
        Self::run("initdb", &args)?;
        let mut database = Self {
            data,
            sockets,
            server: None,
        };
        database.start()?;
        query(&database, TABLES)?;
        query(&database, "create extension amcheck;")?;
        for writer in 0..super::WRITERS {
            query(&database, &format!("insert into tally values ({writer}, 0);"))?;
        }
        Ok(database)
    }

    fn start(&mut self) -> anyhow::Result<()> {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.log())?;
        let mut command = Self::program("postgres")?;
        command.arg("-D").arg(&self.data).args(["-k", &self.socket_dir()]);
        let settings = [
            "listen_addresses=",
            "shared_buffers=8MB",
            "max_wal_size=32MB",
            "checkpoint_timeout=30s",
            "wal_recycle=off",
        ];
        for setting in settings {
            command.args(["-c", setting]);
        }
        command.stdout(log.try_clone()?).stderr(log);
        self.server = Some(command.spawn().context("cannot start postgres")?);
        wait::that(wait::LONG, "postgres accepts queries", || {
            if let Some(server) = &mut self.server
                && let Some(status) = server.try_wait()?
            {
                anyhow::bail!(
                    "postgres exited with {status}:\n{}",
                    std::fs::read_to_string(self.log()).unwrap_or_default()
                );
            }
            Ok(query(self, "select 1;")
                .map(drop)
                .map_err(|error| error.to_string()))
        })
    }

    fn stop(&mut self) -> anyhow::Result<()> {
        let mut server = self.server.take().context("postgres is not running")?;
        let pid = i32::try_from(server.id())
            .ok()
            .and_then(Pid::from_raw)
            .context("invalid process id")?;
        // SIGINT requests a fast shutdown, which terminates open sessions and writes all data.
        kill_process(pid, Signal::INT)?;
        let start = Instant::now();
        while server.try_wait()?.is_none() {
            ensure!(
                start.elapsed() < wait::LONG,
                "timed out waiting for postgres to exit"
            );
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        Self::run(
            "pg_checksums",
            &["--check", "-D", &self.data.display().to_string()],
        )
    }

    fn kill(&mut self) {
        let Some(mut server) = self.server.take() else {
            return;
        };
        // Ignore errors, because the server may have exited already. Its backends must be killed separately:
        // they run in their own sessions, and a backend that waits for another's lock does not notice that
        // the server has exited.
        _ = server.kill();
        _ = server.wait();
        let start = Instant::now();
        while let remaining = self.processes()
            && !remaining.is_empty()
            && start.elapsed() < wait::LONG
        {
            for pid in remaining.into_iter().filter_map(Pid::from_raw) {
                _ = kill_process(pid, Signal::KILL);
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    }

    fn client(&self) -> Command {
        let mut client = Self::program("psql").unwrap_or_else(|_| Command::new("psql"));
        client.args([
            "-qAtX",
            "-v",
            "ON_ERROR_STOP=1",
            "-h",
            &self.socket_dir(),
            "-U",
            USER,
            "-d",
            "postgres",
        ]);
        client
    }

    fn check(&self) -> anyhow::Result<()> {
        Self::run(
            "pg_amcheck",
            &[
                "-h",
                &self.socket_dir(),
                "-U",
                USER,
                "--heapallindexed",
                "-d",
                "postgres",
            ],
        )
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.kill();
    }
}
