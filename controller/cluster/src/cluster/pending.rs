//! Requests to satellites that await their responses.

use std::collections::BTreeMap;
use std::sync::Mutex;

use stor_host::lock;
use tokio::sync::oneshot;

/// Maximum number of concurrent requests of one kind.
pub(super) const MAX_PENDING: usize = 64;

/// The pending requests whose responses have the type `T`.
#[derive(Debug)]
pub(crate) struct Pending<T>(Mutex<Table<T>>);

#[derive(Debug)]
struct Table<T> {
    next: u64,
    /// By request ID, the node that was asked and the channel for its response.
    waiting: BTreeMap<u64, (String, oneshot::Sender<T>)>,
}

impl<T> Default for Pending<T> {
    fn default() -> Self {
        let waiting = BTreeMap::new();
        Self(Mutex::new(Table { next: 0, waiting }))
    }
}

impl<T> Pending<T> {
    /// Returns the ID for a new request and the receiver of its response, or `None` at the limit. Dropping the
    /// receiver abandons the request.
    pub(super) fn register(&self, node: &str) -> Option<(u64, oneshot::Receiver<T>)> {
        let mut table = lock(&self.0);
        table.waiting.retain(|_, (_, waiter)| !waiter.is_closed());
        if table.waiting.len() >= MAX_PENDING {
            return None;
        }
        let (id, (sender, receiver)) = (table.next, oneshot::channel());
        table.next += 1;
        table.waiting.insert(id, (node.to_owned(), sender));
        Some((id, receiver))
    }

    /// Delivers a response, if it comes from the node that was asked.
    pub(super) fn complete(&self, node: &str, id: u64, response: T) {
        let mut table = lock(&self.0);
        if table.waiting.get(&id).is_some_and(|(asked, _)| asked == node)
            && let Some((_, waiter)) = table.waiting.remove(&id)
        {
            // The requester may have stopped waiting.
            drop(waiter.send(response));
        }
    }
}
