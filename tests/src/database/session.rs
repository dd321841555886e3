//! Database sessions that insert rows continuously, one row in each transaction.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, ensure};

use super::{Database, body};
use crate::wait;

/// The commit progress of one writer. Rows are numbered from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Committed {
    /// The last row whose commit was acknowledged.
    acked: u64,
    /// The last row that was sent.
    sent: u64,
}

impl Committed {
    /// The progress in a copy of the database that was made between this state and `later`.
    #[must_use]
    pub fn up_to(self, later: Self) -> Self {
        Self {
            acked: self.acked,
            sent: later.sent,
        }
    }

    /// Checks the number of rows found in the database, and records it as the committed count.
    pub(super) fn confirm(&mut self, found: u64) -> anyhow::Result<()> {
        ensure!(
            found >= self.acked,
            "{} rows were committed, but only {found} were found",
            self.acked
        );
        ensure!(
            found <= self.sent,
            "only {} rows were sent, but {found} were found",
            self.sent
        );
        (self.acked, self.sent) = (found, found);
        Ok(())
    }
}

/// A set of running sessions.
#[derive(Debug)]
pub struct Sessions {
    stop: Arc<AtomicBool>,
    commits: Arc<AtomicU64>,
    threads: Vec<JoinHandle<Committed>>,
}

impl Sessions {
    /// Starts one session for each writer. Each continues after its last committed row.
    pub fn start(database: &dyn Database, committed: &[Committed]) -> anyhow::Result<Self> {
        let mut sessions = Self {
            stop: Arc::default(),
            commits: Arc::default(),
            threads: Vec::new(),
        };
        for (writer, known) in committed.iter().enumerate() {
            let mut client = database.client();
            client
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::null());
            let mut child = client.spawn().context("cannot start the database client")?;
            let session = Session {
                writer,
                input: child
                    .stdin
                    .take()
                    .context("the database client has no standard input")?,
                output: BufReader::new(
                    child
                        .stdout
                        .take()
                        .context("the database client has no standard output")?,
                ),
                child,
                committed: *known,
            };
            let (stop, commits) = (Arc::clone(&sessions.stop), Arc::clone(&sessions.commits));
            sessions
                .threads
                .push(thread::spawn(move || session.run(&stop, &commits)));
        }
        Ok(sessions)
    }

    /// Waits for `more` additional commits.
    pub fn wait_for(&self, more: u64) -> anyhow::Result<()> {
        let goal = self.commits.load(Ordering::SeqCst) + more;
        wait::until(
            wait::LONG,
            &format!("{more} more transactions are committed"),
            || {
                ensure!(
                    !self.threads.iter().any(JoinHandle::is_finished),
                    "the database terminated a session"
                );
                Ok(self.commits.load(Ordering::SeqCst) >= goal)
            },
        )
    }

    /// Stops the sessions after their current transactions. If the database was killed, each session stops
    /// when it detects that.
    pub fn stop(self) -> anyhow::Result<Vec<Committed>> {
        self.stop.store(true, Ordering::SeqCst);
        wait::until(
            wait::LONG,
            "the sessions have finished their last transactions",
            || Ok(self.threads.iter().all(JoinHandle::is_finished)),
        )?;
        let commits = self.commits.load(Ordering::SeqCst);
        println!("{commits} transactions were committed");
        let results = self
            .threads
            .into_iter()
            .map(|thread| thread.join().ok().context("a session panicked"));
        results.collect()
    }
}

struct Session {
    writer: usize,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    child: Child,
    committed: Committed,
}

impl Session {
    fn run(mut self, stop: &AtomicBool, commits: &AtomicU64) -> Committed {
        while !stop.load(Ordering::SeqCst) {
            // The connection to the database is lost. The outcome of the current transaction stays unknown.
            if self.transaction().is_err() {
                break;
            }
            commits.fetch_add(1, Ordering::SeqCst);
        }
        drop(self.input);
        // The client may already have exited with its database.
        _ = self.child.kill();
        _ = self.child.wait();
        self.committed
    }

    fn transaction(&mut self) -> anyhow::Result<()> {
        let (writer, number) = (self.writer, self.committed.acked + 1);
        ensure!(
            self.committed.sent < number,
            "the outcome of row {number} is unknown"
        );
        self.committed.sent = number;
        // Confirm with a separate query after the commit. A result of the insert itself would arrive before
        // the commit.
        writeln!(
            self.input,
            "begin; insert into rows values ({writer}, {number}, '{}'); update tally set number = {number} where \
             writer = {writer}; commit; select 'row ' || number from tally where writer = {writer};",
            body(writer, number)
        )?;
        self.input.flush()?;
        let mut line = String::new();
        while line.trim() != format!("row {number}") {
            line.clear();
            let read = self.output.read_line(&mut line)?;
            ensure!(read > 0, "the session ended");
            ensure!(
                !line.starts_with("row ") || line.trim() == format!("row {number}"),
                "{line}"
            );
        }
        self.committed.acked = number;
        Ok(())
    }
}
