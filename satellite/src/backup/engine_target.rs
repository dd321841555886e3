//! An existing volume as the target of a restore, written through its maintenance engine.
//!
//! Each concurrent request has its own connection, and a flush covers all of them. After a lost connection or a
//! failed write, the content is unknown, so every later request fails, including the flush.

use std::io;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use stor_host::lock;
use stor_replication::ids::{Epoch, VolumeId};
use stor_satellite_control::maintenance;
use stor_transport::nbd::client::{AllocationClient, Client, Failure};

/// Time limit for one request. An engine suspends I/O while it waits for a replica or a controller.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(5);

type Connection = Client<UnixStream>;

/// The connections to one maintenance engine. All methods block.
#[derive(Debug)]
pub struct EngineTarget {
    socket: PathBuf,
    export: String,
    idle: Mutex<Vec<Connection>>,
    /// The first failure that left the content unknown.
    failure: OnceLock<String>,
}

impl EngineTarget {
    /// Connects to the engine with the socket `control`. Fails unless it is the maintenance engine of `volume` at
    /// `epoch`, and serves exactly `size` bytes.
    pub fn open(control: &Path, volume: VolumeId, epoch: Epoch, size: u64) -> io::Result<Self> {
        let target = Self {
            socket: maintenance::socket(control),
            export: maintenance::export(volume, epoch),
            idle: Mutex::default(),
            failure: OnceLock::new(),
        };
        let served = target.request(|connection| Ok(connection.size()))?;
        if served != size {
            return Err(io::Error::other(format!(
                "the volume has {served} bytes instead of {size}"
            )));
        }
        Ok(target)
    }

    /// Makes all completed writes durable on every in-sync replica.
    pub fn flush(&self) -> io::Result<()> {
        self.request(Connection::flush)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Connection>> {
        lock(&self.idle)
    }

    fn connect(&self) -> io::Result<UnixStream> {
        let stream = UnixStream::connect(&self.socket)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
        Ok(stream)
    }

    /// Records a failure, and returns the first one, which has caused the others.
    fn fail(&self, error: &dyn std::fmt::Display) -> io::Error {
        let first = self
            .failure
            .get_or_init(|| format!("a request to the volume's engine failed: {error}"));
        io::Error::other(first.clone())
    }

    fn request<T>(&self, send: impl FnOnce(&mut Connection) -> Result<T, Failure>) -> io::Result<T> {
        if let Some(failure) = self.failure.get() {
            return Err(io::Error::other(failure.clone()));
        }
        let idle = self.idle().pop();
        let mut connection = idle
            .map_or_else(|| Client::negotiate(self.connect()?, &self.export), Ok)
            .map_err(|error| self.fail(&error))?;
        let result = send(&mut connection).map_err(|error| self.fail(&error))?;
        self.idle().push(connection);
        Ok(result)
    }
}

impl stor_backup::Sink for EngineTarget {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.request(|connection| connection.write(offset, data))
    }

    fn existing(&self, offset: u64, len: usize) -> io::Result<Option<Vec<u8>>> {
        let mut data = vec![0; len];
        self.request(|connection| match connection.read(offset, &mut data) {
            // The restore continues, and repairs the range by overwriting it.
            Err(Failure::Rejected(error)) => Ok(Err(error)),
            other => other.map(Ok),
        })??;
        Ok(Some(data))
    }
}

impl stor_backup::Target for EngineTarget {
    fn data_ranges(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        self.connect()
            .and_then(|stream| AllocationClient::negotiate(stream, &self.export)?.data_ranges(range))
            .map_err(|error| self.fail(&error))
    }

    fn zero(&self, range: Range<u64>) -> io::Result<()> {
        let len = usize::try_from(range.end - range.start).map_err(io::Error::other)?;
        self.request(|connection| connection.zero(range.start, len, false))
    }
}
