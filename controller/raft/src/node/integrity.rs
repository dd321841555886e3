//! Integrity checks of a running node's catalogue. A node with a damaged one would serve errors or wrong rows, and
//! as the leader it would keep the intact nodes from taking over.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::watch;

use crate::database::{DatabaseError, verify_catalogue};
use crate::{Application, Node, OpenError};

/// Interval of the checks for damage that fails no query, such as an index that disagrees with its table.
const CHECK_INTERVAL: Duration = Duration::from_mins(10);
/// Minimum time between checks, each of which reads the whole file.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Queries fail far from any handle to their node. Each node checks its own file, so they can share the signal.
static SUSPICIONS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Requests an integrity check, after a query of the catalogue has failed.
pub fn suspect_damage() {
    SUSPICIONS.send_replace(());
}

impl<A: Application> Node<A> {
    /// Describes the damage in the catalogue and its remedy, if there is any.
    pub(super) async fn find_damage(&self) -> Option<String> {
        match verify_catalogue(&self.inner.catalogue).await {
            Err(error @ DatabaseError::Corrupt { .. }) => Some(OpenError::from(error).to_string()),
            Ok(()) | Err(_) => None,
        }
    }

    /// Waits until a check finds damage. Cancel-safe.
    pub(super) async fn damaged(&self) -> String {
        let (mut suspicions, mut leadership) = (SUSPICIONS.subscribe(), self.leadership());
        loop {
            tokio::select! {
                _ = suspicions.changed() => {}
                Ok(()) = leadership.changed() => if !leadership.borrow().is_self { continue },
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            if let Some(damage) = self.find_damage().await {
                return damage;
            }
            tokio::time::sleep(MIN_CHECK_INTERVAL).await;
        }
    }
}
