//! Database workloads on a volume, driven through each database's command-line client. Sessions insert rows
//! and record the commits outside the volume. A check then verifies that exactly those rows exist and are
//! intact.
//!
//! Each transaction inserts a row and updates a counter in another table, so a partial transaction is
//! detected.

mod postgres;
mod session;
mod sqlite;

use std::path::Path;

use anyhow::{Context as _, ensure};

pub use postgres::Postgres;
pub use session::{Committed, Sessions};
pub use sqlite::Sqlite;

/// A database system under test.
pub trait Database {
    /// Returns the prerequisite that this machine lacks, or `None` if the database can run.
    fn missing() -> Option<String>
    where
        Self: Sized;

    /// Creates an empty database in `tree` and starts it.
    fn create(tree: &Path) -> anyhow::Result<Self>
    where
        Self: Sized;

    /// Starts the existing database. After a crash it runs recovery first.
    fn start(&mut self) -> anyhow::Result<()>;

    /// Stops the database gracefully.
    fn stop(&mut self) -> anyhow::Result<()>;

    /// Kills the database, as a power loss would.
    fn kill(&mut self);

    /// Returns the command for a client that reads statements from standard input, line by line, and prints
    /// line-buffered results.
    fn client(&self) -> std::process::Command;

    /// Runs the database's own integrity check while it is running.
    fn check(&self) -> anyhow::Result<()>;
}

/// Number of concurrent writers.
pub const WRITERS: usize = 3;

/// The schema, which is the same for all databases.
const TABLES: &str = "create table rows (writer int, number int, body text, primary key (writer, number)); \
                      create table tally (writer int primary key, number int);";

/// Runs statements in a new client and returns its output. Fails if the client fails.
fn query(database: &dyn Database, statements: &str) -> anyhow::Result<String> {
    let mut client = database.client();
    client
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped());
    let mut child = client.spawn().context("cannot start the database client")?;
    let mut stdin = child
        .stdin
        .take()
        .context("the database client has no standard input")?;
    std::io::Write::write_all(&mut stdin, format!("{statements}\n").as_bytes())?;
    drop(stdin);
    let output = child.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        output.status.success() && stderr.is_empty(),
        "{statements}: {stderr}"
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the expected body of a row. Some bodies are small, and others need pages of their own.
fn body(writer: usize, number: u64) -> String {
    let words = if number.is_multiple_of(16) {
        180
    } else {
        2 * (number % 16)
    };
    let mut state = (writer as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15)
        ^ number.wrapping_mul(0xD1B5_4A32_D192_ED03)
        | 1;
    let mut word = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        format!("{state:016x}")
    };
    (0..words).map(|_| word()).collect()
}

/// Checks that the database contains every committed row intact, and that each transaction with an unknown
/// outcome is either complete or absent. Updates `committed` with the outcomes.
pub fn verify(database: &dyn Database, committed: &mut [Committed]) -> anyhow::Result<()> {
    for (writer, known) in committed.iter_mut().enumerate() {
        let rows = query(
            database,
            &format!("select number || ' ' || body from rows where writer = {writer} order by number;"),
        )?;
        let mut last = 0;
        for line in rows.lines().filter(|line| !line.is_empty()) {
            let (number, text) = line
                .split_once(' ')
                .with_context(|| format!("cannot parse row {line:?}"))?;
            let number: u64 = number
                .parse()
                .with_context(|| format!("cannot parse row {line:?}"))?;
            ensure!(
                number == last + 1,
                "writer {writer}: row {number} follows row {last}"
            );
            ensure!(
                text == body(writer, number),
                "writer {writer}: row {number} has unexpected content {text:?}"
            );
            last = number;
        }
        let tally = query(
            database,
            &format!("select number from tally where writer = {writer};"),
        )?;
        ensure!(
            tally.trim() == last.to_string(),
            "writer {writer}: found {last} rows, but the counter is {tally:?}"
        );
        known.confirm(last).with_context(|| format!("writer {writer}"))?;
    }
    database.check()
}
