//! Slow-client protection. Closes the connection if the client reads less than 32 KiB in 30 s while output is
//! pending, because the buffered response holds memory.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// Bytes that the client must read per [`THROUGHPUT_PERIOD`] while output is pending. Any working network
/// link is fast enough.
const MIN_BYTES_PER_PERIOD: usize = 32 << 10;
const THROUGHPUT_PERIOD: Duration = Duration::from_secs(30);

/// A stream wrapper whose writes time out when the client reads too slowly.
pub(crate) struct SlowClientGuard<S> {
    stream: S,
    /// Time in which the client must read the minimum number of bytes.
    period: Duration,
    /// End of the current period. Applies only while a write is blocked.
    deadline: Pin<Box<Sleep>>,
    blocked: bool,
    written: usize,
}

impl<S> SlowClientGuard<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            period: THROUGHPUT_PERIOD,
            deadline: Box::pin(sleep(THROUGHPUT_PERIOD)),
            blocked: false,
            written: 0,
        }
    }

    fn track_write(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match result {
            Poll::Ready(Ok(count)) => {
                self.written += count;
                if self.written >= MIN_BYTES_PER_PERIOD {
                    self.blocked = false;
                }
                Poll::Ready(Ok(count))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => {
                if !self.blocked {
                    (self.blocked, self.written) = (true, 0);
                    let deadline = Instant::now() + self.period;
                    self.deadline.as_mut().reset(deadline);
                }
                ready!(self.deadline.as_mut().poll(cx));
                Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the client reads the response too slowly",
                )))
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SlowClientGuard<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SlowClientGuard<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.track_write(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.track_write(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// A flush follows the last write, so no output is pending.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.blocked = false;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn slow_client_times_out() {
        let (server, mut client) = duplex(1024);
        let mut guard = SlowClientGuard {
            period: Duration::from_millis(50),
            ..SlowClientGuard::new(server)
        };
        let reading = tokio::spawn(async move {
            // The client keeps reading, but below the minimum rate.
            while client.read(&mut [0; 8]).await.is_ok_and(|count| count > 0) {
                sleep(Duration::from_millis(5)).await;
            }
        });
        let response = vec![0; 4 * MIN_BYTES_PER_PERIOD];
        let result = tokio::time::timeout(Duration::from_mins(1), guard.write_all(&response));
        let result = result.await.unwrap().unwrap_err();
        assert_eq!(result.kind(), io::ErrorKind::TimedOut);
        reading.abort();
    }
}
