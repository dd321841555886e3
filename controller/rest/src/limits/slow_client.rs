//! A connection that ends when its client takes next to nothing of what it is sent: what waits for it takes memory.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// Bytes that have to be taken in [`PERIOD`] while more waits: any line does that.
const LEAST: usize = 32 << 10;
const PERIOD: Duration = Duration::from_secs(30);

/// See the module.
pub(crate) struct Brisk<S> {
    stream: S,
    /// In which enough has to be taken.
    period: Duration,
    /// Until when enough has to be taken, while something waits.
    end: Pin<Box<Sleep>>,
    waits: bool,
    taken: usize,
}

impl<S> Brisk<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            period: PERIOD,
            end: Box::pin(sleep(PERIOD)),
            waits: false,
            taken: 0,
        }
    }

    fn judge(&mut self, cx: &mut Context<'_>, wrote: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        match wrote {
            Poll::Ready(Ok(count)) => {
                self.taken += count;
                if self.taken >= LEAST {
                    self.waits = false;
                }
                Poll::Ready(Ok(count))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => {
                if !self.waits {
                    (self.waits, self.taken) = (true, 0);
                    let end = Instant::now() + self.period;
                    self.end.as_mut().reset(end);
                }
                ready!(self.end.as_mut().poll(cx));
                Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the client does not take its answer",
                )))
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Brisk<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Brisk<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.judge(cx, wrote)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.judge(cx, wrote)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// Comes when all is written: nothing waits any more.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.waits = false;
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
    async fn a_client_that_takes_next_to_nothing_is_left() {
        let (near, mut far) = duplex(1024);
        let mut brisk = Brisk {
            period: Duration::from_millis(50),
            ..Brisk::new(near)
        };
        let reading = tokio::spawn(async move {
            // A trickle is no silence.
            while far.read(&mut [0; 8]).await.is_ok_and(|count| count > 0) {
                sleep(Duration::from_millis(5)).await;
            }
        });
        let answer = vec![0; 4 * LEAST];
        let ended = tokio::time::timeout(Duration::from_mins(1), brisk.write_all(&answer));
        let ended = ended.await.unwrap().unwrap_err();
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
        reading.abort();
    }
}
