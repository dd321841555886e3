//! The completions of a replica's disk operations, as events for its state machine.

use std::io;

use stor_device::{Buf, BufPool, Completion, Outcome, Reactor};
use stor_replication::checksum::Mode;
use stor_replication::replica::{DiskError, Event};
use stor_replication::time::Time;
use stor_satellite_network::payload::Data;

use super::{Served, Tokens, Work};
use crate::replica_server::truncation::may_be_lost;

/// A batch of page writes.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) remaining: usize,
    first_error: Option<DiskError>,
}

impl Batch {
    /// Records the end of one write. Returns the result of the batch after the last.
    fn page_done(&mut self, result: Result<(), DiskError>) -> Option<Result<(), DiskError>> {
        self.remaining -= 1;
        self.first_error = self.first_error.or(result.err());
        (self.remaining == 0).then(|| self.first_error.take().map_or(Ok(()), Err))
    }
}

impl Served {
    /// Handles a reactor completion. Returns an event if the completion finishes an operation of the state
    /// machine.
    pub(in crate::replica_server) fn completed(
        &mut self,
        now: Time,
        work: Work,
        mut completion: Completion,
        reactor: &mut Reactor,
        pool: &BufPool,
        tokens: &mut impl Tokens,
    ) -> Option<Event<Data>> {
        self.pending -= 1;
        // The checksums come first, because their pass fetches the data into the CPU's cache efficiently.
        let data = match work {
            Work::Read { len, .. } => completion.buf.take().map(|buf| self.read_data(buf, len)),
            _ => None,
        };
        let cow_data = completion
            .buf
            .as_deref()
            .filter(|_| matches!(work, Work::CowRead { .. }));
        let read = data.as_ref().map(Data::bytes).or(cow_data);
        //= docs/dev/replication.md#R2
        if (work == Work::Page || read.is_some_and(may_be_lost)) && self.is_truncated(reactor) {
            completion.result = Err(io::ErrorKind::UnexpectedEof.into());
        }
        if matches!(work, Work::CowRead { .. } | Work::CowWrite { .. }) {
            self.cow_io_completed(work, completion, reactor, pool, tokens);
            return None;
        }
        if let (
            Work::Zero {
                op,
                flush,
                keep: Some(range),
            },
            true,
        ) = (work, is_unsupported(&completion))
        {
            // Some file systems, such as tmpfs, cannot zero a range and keep it allocated. A hole also reads
            // as zeroes.
            self.pending += 1;
            let token = tokens.token(Work::Zero {
                op,
                flush,
                keep: None,
            });
            self.data.discard(reactor, range, token);
            return None;
        }
        let result = self.checked(now, work, &completion);
        match (work, result) {
            (Work::Refused { op }, _) => Some(Event::DiskDone {
                op,
                result: Err(DiskError::Failed),
            }),
            (Work::Read { op, .. }, Ok(())) => Some(Event::DiskDone {
                op,
                result: Ok(Some(data?)),
            }),
            (Work::Zero { op, flush: true, .. }, Ok(())) => {
                self.pending += 1;
                let token = tokens.token(Work::Sync { op, flush: true });
                self.data.flush(reactor, token);
                None
            }
            (Work::Write { op } | Work::Sync { op, .. } | Work::Zero { op, .. }, Ok(())) => {
                Some(Event::DiskDone { op, result: Ok(None) })
            }
            (
                Work::Read { op, .. } | Work::Write { op } | Work::Sync { op, .. } | Work::Zero { op, .. },
                Err(error),
            ) => Some(Event::DiskDone {
                op,
                result: Err(error),
            }),
            // Handled above.
            (Work::CowRead { .. } | Work::CowWrite { .. }, _) => None,
            (Work::Page, result) => self
                .map_batch
                .page_done(result)
                .map(|result| Event::PagesStored { result }),
            (Work::TablePage, result) => {
                let result = self.table_batch.page_done(result)?;
                if result.is_err() {
                    return Some(Event::TableStored { result });
                }
                self.pending += 1;
                reactor.datasync(self.meta, tokens.token(Work::TableFlush));
                None
            }
            (Work::TableFlush, result) => Some(Event::TableStored { result }),
            (Work::TableRead { index, len }, _) => {
                let pages = completion
                    .buf
                    .filter(|_| matches!(completion.result, Ok(Outcome::Count(count)) if count == len));
                Some(Event::TableRead {
                    index,
                    bytes: pages.map_or_default(|pages| pages.to_vec()),
                })
            }
        }
    }

    fn read_data(&self, buf: Buf, len: usize) -> Data {
        let data = Data::unchecked(buf.into(), 0..len);
        if self.checksums.status.mode == Mode::Off {
            data.checked()
        } else {
            data.checked_by_sector()
        }
    }

    /// Converts an operation's result into the state machine's error type. This is the only place that logs
    /// the failure.
    fn checked(&mut self, now: Time, work: Work, completion: &Completion) -> Result<(), DiskError> {
        let error = match (&completion.result, work) {
            (Ok(Outcome::Count(count)), Work::Read { len, .. }) if *count < len => {
                io::Error::from(io::ErrorKind::UnexpectedEof)
            }
            (Ok(_), _) => return Ok(()),
            (Err(error), _) => error
                .raw_os_error()
                .map_or_else(|| error.kind().into(), io::Error::from_raw_os_error),
        };
        let kind = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DiskError::NoSpace,
            // The reactor rejected the submission.
            _ if error.raw_os_error() == Some(ENOBUFS) => DiskError::Transient,
            // These errors do not indicate a disk failure. A failed durable write or flush is final
            // regardless (R15).
            io::ErrorKind::OutOfMemory | io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                if !matches!(work, Work::Sync { .. } | Work::Page | Work::TableFlush) =>
            {
                DiskError::Transient
            }
            _ => DiskError::Failed,
        };
        // A full pool can fail thousands of writes. Log the first failure, and the count with the next
        // message.
        if let Some(times) = self.failures.admit(now.0, &error.to_string()) {
            tracing::warn!(
                volume = %self.spec.volume, replica = %self.spec.replica, data = %self.spec.data.display(), ?work, %error, times,
                "disk operation failed"
            );
        }
        Err(kind)
    }
}

/// The error that the reactor returns when too many operations are in flight.
const ENOBUFS: i32 = 105;

fn is_unsupported(completion: &Completion) -> bool {
    completion
        .result
        .as_ref()
        .is_err_and(|error| error.kind() == io::ErrorKind::Unsupported)
}
