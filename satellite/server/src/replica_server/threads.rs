//! Startup of the server's threads, and distribution of the desired state among the data threads.
//!
//! A data thread starts when a volume is first placed on it, so an unused one costs nothing. Threads live as
//! long as the process.

use std::collections::BTreeSet;
use std::io;
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use stor_device::{BackendChoice, Reactor, ReactorError, Waker};
use stor_host::lock;
use stor_replication::ids::VolumeId;
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;

use super::event_loop::{Key, Loop};
use super::listener::Listener;
use super::placement::Placement;
use super::shared::Shared;
use super::{ReplicaSpec, StartError};

/// Starts the listener thread. Returns its waker and the name of its I/O backend.
pub(super) fn start_listener(
    socket: TcpListener,
    local: Option<UnixListener>,
    shared: &Arc<Shared>,
    peers: Peers,
) -> Result<(Waker, &'static str), StartError> {
    let shared = Arc::clone(shared);
    spawn("data-listener", move |reactor, ready| {
        let mut listener =
            Listener::new(reactor, socket, local, &shared, peers).map_err(ReactorError::SetUpEpoll)?;
        ready((listener.reactor.waker(), listener.reactor.backend()));
        let mut completions = Vec::new();
        loop {
            listener.run_once(&mut completions);
        }
    })
}

/// Starts the next data thread, and waits until its mailbox is in `shared`.
pub(super) fn start_data_thread(shared: &Arc<Shared>) -> Result<(), StartError> {
    let shared = Arc::clone(shared);
    spawn("replicas", move |reactor, ready| {
        let mut server = Loop::new(reactor, &shared);
        ready(());
        let mut completions = Vec::new();
        loop {
            server.run_once(&mut completions);
        }
    })
}

/// Runs `main` on a new thread with its own reactor. Waits until `main` fails or calls its second argument.
fn spawn<T: Send + 'static>(
    name: &str,
    main: impl FnOnce(Reactor, &dyn Fn(T)) -> Result<(), ReactorError> + Send + 'static,
) -> Result<T, StartError> {
    let (sender, receiver) = sync_channel(1);
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        stor_device::process::become_io_flusher();
        // The creator waits for the first result, so sending it cannot fail.
        let ready = |value| drop(sender.send(Ok(value)));
        if let Err(error) = Reactor::new(BackendChoice::Auto).and_then(|reactor| main(reactor, &ready)) {
            drop(sender.send(Err(error)));
        }
    });
    thread.map_err(StartError::Thread)?;
    let exited = |_| StartError::Thread(io::Error::other("the thread exited during startup"));
    Ok(receiver.recv().map_err(exited)??)
}

/// Places new volumes, and gives each data thread the changes to its replicas.
pub(super) fn distribute_replicas(shared: &Arc<Shared>, changes: Vec<(Key, Option<ReplicaSpec>)>) {
    let mut placement = lock(&shared.placement);
    placement.release(|index, volume, generation| {
        let thread = shared.threads().nth(index);
        thread.is_some_and(|thread| thread.has_released(volume, generation))
    });
    let start = || {
        let started = start_data_thread(shared);
        if let Err(error) = &started {
            tracing::warn!(%error, "cannot add a data thread; new replicas use the running threads");
        }
        started.is_ok()
    };
    let wanted = changes.iter().map(|(key, spec)| (*key, spec.is_some()));
    let generation = placement.update(wanted, shared.threads().count(), start);
    let lists = by_thread(shared, &placement, changes, |(key, _)| key.0);
    for (thread, changes) in shared
        .threads()
        .zip(lists)
        .filter(|(_, changes)| !changes.is_empty())
    {
        thread.post(|inbox| inbox.change_wanted(generation, changes));
    }
}

/// Gives each data thread the snapshot replicas that it must abort.
pub(super) fn distribute_aborts(shared: &Shared, snapshots: BTreeSet<SnapshotReplicaKey>) {
    let lists = by_thread(shared, &lock(&shared.placement), snapshots, |key| key.0);
    for (thread, snapshots) in shared.threads().zip(lists) {
        thread.post(|inbox| inbox.unwanted = snapshots.into_iter().collect());
    }
}

/// Splits `items` into one list for each data thread. Omits the items of volumes without a thread.
fn by_thread<T>(
    shared: &Shared,
    placement: &Placement,
    items: impl IntoIterator<Item = T>,
    volume: impl Fn(&T) -> VolumeId,
) -> Vec<Vec<T>> {
    let mut lists: Vec<Vec<T>> = shared.threads().map(|_| Vec::new()).collect();
    for item in items {
        if let Some(list) = placement
            .thread_of(volume(&item))
            .and_then(|index| lists.get_mut(index))
        {
            list.push(item);
        }
    }
    lists
}
