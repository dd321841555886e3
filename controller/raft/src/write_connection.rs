//! A writing connection that is closed by the time it has been dropped.
//!
//! sqlx closes a dropped connection later, on the connection's own thread. The last writer to close deletes the
//! write-ahead log by its path. If the directory has a new user by then, that user's log is deleted.

use std::ops::{Deref, DerefMut};

use sqlx::{Connection, SqliteConnection};

/// The writing connection to a database file. Dropping it blocks for the final checkpoint.
#[derive(Debug)]
pub(crate) struct WriteConnection(Option<SqliteConnection>);

impl WriteConnection {
    pub(crate) fn new(conn: SqliteConnection) -> Self {
        Self(Some(conn))
    }

    /// Closes the file without blocking.
    pub(crate) async fn close(mut self) -> Result<(), sqlx::Error> {
        match self.0.take() {
            Some(conn) => conn.close().await,
            None => Ok(()),
        }
    }
}

impl Deref for WriteConnection {
    type Target = SqliteConnection;

    fn deref(&self) -> &SqliteConnection {
        self.0
            .as_ref()
            .unwrap_or_else(|| unreachable!("only closing takes it"))
    }
}

impl DerefMut for WriteConnection {
    fn deref_mut(&mut self) -> &mut SqliteConnection {
        self.0
            .as_mut()
            .unwrap_or_else(|| unreachable!("only closing takes it"))
    }
}

impl Drop for WriteConnection {
    fn drop(&mut self) {
        // Closing waits only for the connection's thread, so it needs no runtime.
        if let Some(conn) = self.0.take()
            && let Err(error) = futures_executor::block_on(conn.close())
        {
            tracing::debug!(%error, "cannot close a database cleanly; SQLite will recover it at the next start");
        }
    }
}
