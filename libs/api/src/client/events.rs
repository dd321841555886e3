//! Live event stream. Reads server-sent events and fails over to another controller when a connection is
//! lost.

use std::time::Duration;

use super::{Client, Error, Tried};
use crate::objects::Event;

/// Maximum length of a buffered line.
const MAX_LINE: usize = 1 << 20;
/// The server sends a comment at least every 15 s, so a connection without data for this long is dead.
const READ_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum number of rounds over all URLs without an event before the stream returns an error.
const MAX_ROUNDS: u32 = 60;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// A stream that yields each event once, in order. Created by [`Client::follow_events`].
#[derive(Debug)]
pub struct EventStream {
    client: Client,
    after: u64,
    /// Index of the URL to connect to next.
    url_index: usize,
    connection: Option<Connection>,
}

struct Connection {
    response: reqwest::Response,
    buffer: Vec<u8>,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection")
            .field("buffered", &self.buffer.len())
            .finish_non_exhaustive()
    }
}

impl EventStream {
    pub(super) fn new(client: Client, after: u64) -> Self {
        Self {
            client,
            after,
            url_index: 0,
            connection: None,
        }
    }

    /// Returns the next event. Cancel-safe: an event that was not returned is delivered by the next call.
    pub async fn next(&mut self) -> Result<Event, Error> {
        let mut tried: Vec<Tried> = Vec::new();
        let mut failed_rounds = 0;
        loop {
            match self.read().await {
                Ok(Some(event)) if event.seq > self.after => {
                    self.after = event.seq;
                    return Ok(event);
                }
                Ok(Some(_)) => {} // already delivered before the reconnect
                Ok(None) => self.connection = None,
                Err(error) => {
                    self.connection = None;
                    if !matches!(error, Error::Unreachable { .. } | Error::TimedOut { .. }) {
                        return Err(error);
                    }
                    if let Error::Unreachable { tried: attempts } = error {
                        tried.extend(attempts);
                    }
                }
            }
            if self.connection.is_some() {
                failed_rounds = 0;
                tried.clear();
                continue;
            }
            self.url_index = (self.url_index + 1) % self.client.urls.len();
            if self.url_index == 0 {
                failed_rounds += 1;
                if failed_rounds >= MAX_ROUNDS {
                    return Err(Error::Unreachable { tried });
                }
                tried.clear();
                tokio::time::sleep(RECONNECT_INTERVAL).await;
            }
        }
    }

    /// Reads the next event, connecting first if necessary. Returns `None` when the connection has closed.
    async fn read(&mut self) -> Result<Option<Event>, Error> {
        if self.connection.is_none() {
            self.connection = Some(self.connect().await?);
        }
        let Some(connection) = &mut self.connection else {
            return Ok(None);
        };
        loop {
            while let Some(end) = connection.buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = connection.buffer.drain(..=end).collect();
                if let Some(event) = parse(&line)? {
                    return Ok(Some(event));
                }
            }
            // After a timeout, an error or the end of the stream, the caller reconnects and resumes.
            let Ok(Ok(Some(chunk))) = tokio::time::timeout(READ_TIMEOUT, connection.response.chunk()).await
            else {
                return Ok(None);
            };
            if connection.buffer.len() + chunk.len() > MAX_LINE {
                return Ok(None);
            }
            connection.buffer.extend_from_slice(&chunk);
        }
    }

    async fn connect(&self) -> Result<Connection, Error> {
        let Some((url, endpoint)) = self.client.urls_and_endpoints().nth(self.url_index) else {
            return Err(Error::Unreachable { tried: Vec::new() });
        };
        let path = format!("/api/v1/events?watch=1&after={}", self.after);
        let request = endpoint
            .request(reqwest::Method::GET, &path)
            .header("accept", "text/event-stream");
        let unreachable = |tried: Tried| Error::Unreachable { tried: vec![tried] };
        let sent = tokio::time::timeout(self.client.timeout, request.send()).await;
        let response = sent
            .map_err(|_| Error::TimedOut {
                path,
                after: self.client.timeout,
                tried: Vec::new(),
            })?
            .map_err(|e| unreachable(Tried::failed(url, &e)))?;
        let status = response.status().as_u16();
        if status == 200 {
            return Ok(Connection {
                response,
                buffer: Vec::new(),
            });
        }
        let content = tokio::time::timeout(READ_TIMEOUT, response.bytes()).await;
        // If the body cannot be read, the status code alone determines the error.
        let content = content.ok().and_then(Result::ok).map(|bytes| bytes.to_vec());
        let content = content.unwrap_or_default();
        let error_response = super::Response { status, content };
        if status == 503 {
            return Err(unreachable(Tried::busy(url, &error_response)));
        }
        Err(Error::from_problem(error_response.problem(), false))
    }
}

/// Parses one line of the stream. Each event is one `data:` line. Other lines (`id:`, `event:`, comments,
/// empty lines) carry no additional information and are ignored.
fn parse(line: &[u8]) -> Result<Option<Event>, Error> {
    let Some(data) = line.strip_prefix(b"data:") else {
        return Ok(None);
    };
    let data = data.trim_ascii();
    if data.is_empty() {
        return Ok(None);
    }
    serde_json::from_slice(data)
        .map(Some)
        .map_err(|source| Error::Answer {
            path: "/api/v1/events".to_owned(),
            source,
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::Severity;

    #[test]
    fn only_data_lines_are_parsed_as_events() {
        for line in [": keep-alive\n", "id: 7\n", "event: event\n", "\n", "data:\n"] {
            assert!(matches!(parse(line.as_bytes()), Ok(None)), "{line:?}");
        }
        let line = br#"data: {"seq":7,"time":"2026-01-01T00:00:00Z","severity":"warning","kind":"node-offline","object":"node/s1","message":"m"}"#;
        let event = parse(line).unwrap().unwrap();
        assert_eq!(
            (event.seq, event.severity, event.object.as_str()),
            (7, Severity::Warning, "node/s1")
        );
        std::assert_matches!(parse(b"data: {nonsense\n"), Err(Error::Answer { .. }));
    }
}
