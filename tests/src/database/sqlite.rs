//! SQLite through its command-line shell, with a write-ahead log and a sync on every commit.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::ensure;

use super::{Database, TABLES, query};

/// A SQLite database on the volume. It has no server: the sessions access the file directly.
#[derive(Debug)]
pub struct Sqlite {
    file: PathBuf,
    /// The init file that each client reads first.
    settings: PathBuf,
}

impl Database for Sqlite {
    fn missing() -> Option<String> {
        let found = Command::new("sqlite3")
            .arg("--version")
            .stdout(Stdio::null())
            .status();
        found.err().map(|_| "sqlite3 (package sqlite3)".to_owned())
    }

    fn create(tree: &Path) -> anyhow::Result<Self> {
        let database = Self {
            file: tree.join("rows.db"),
            settings: tree.join("settings"),
        };
        std::fs::write(
            &database.settings,
            ".timeout 120000\npragma synchronous = full;\n",
        )?;
        let mode = query(&database, "pragma journal_mode = wal;")?;
        ensure!(mode.trim() == "wal", "the journal mode is {mode}, expected wal");
        query(&database, TABLES)?;
        for writer in 0..super::WRITERS {
            query(&database, &format!("insert into tally values ({writer}, 0);"))?;
        }
        Ok(database)
    }

    fn start(&mut self) -> anyhow::Result<()> {
        Ok(())
    }

    fn stop(&mut self) -> anyhow::Result<()> {
        Ok(())
    }

    fn kill(&mut self) {}

    fn client(&self) -> Command {
        // Force line buffering. Output to a pipe is block-buffered by default.
        let mut client = Command::new("stdbuf");
        client.args(["-oL", "sqlite3", "-batch", "-bail", "-init"]);
        client.arg(&self.settings).arg(&self.file);
        client
    }

    fn check(&self) -> anyhow::Result<()> {
        let output = query(self, "pragma integrity_check;")?;
        ensure!(output.trim() == "ok", "integrity_check: {output}");
        Ok(())
    }
}
