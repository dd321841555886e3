//! Raw HTTP client for sending any method, path and body, bypassing the regular API client.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::problem::{CONTENT_TYPE, Problem};

/// Default timeout. It is longer than any request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// The status line and headers, in lower case.
    pub headers: String,
    /// The response body.
    pub body: String,
}

impl Response {
    /// Parses the response as problem details. Fails if it is not a problem response or lacks required
    /// fields.
    pub fn problem(&self) -> anyhow::Result<Problem> {
        ensure!(
            self.headers.contains(&format!("content-type: {CONTENT_TYPE}")),
            "not a problem response: {self:?}"
        );
        let problem: Problem = serde_json::from_str(&self.body).with_context(|| format!("{self:?}"))?;
        ensure!(
            problem.status == self.status,
            "the status in the body differs from the HTTP status: {self:?}"
        );
        ensure!(!problem.title.is_empty(), "the problem has no title: {self:?}");
        ensure!(
            problem.kind.starts_with("urn:stor:problem:"),
            "the problem has an unknown type: {self:?}"
        );
        Ok(problem)
    }
}

/// Sends one request to the API on a controller's socket.
pub fn request(socket: &Path, method: &str, path: &str, body: &str) -> anyhow::Result<Response> {
    request_within(REQUEST_TIMEOUT, socket, method, path, "", body)
}

/// Like [`request`], with a custom timeout and additional header lines. Each line must end with CR LF.
pub fn request_within(
    timeout: Duration,
    socket: &Path,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> anyhow::Result<Response> {
    let stream = UnixStream::connect(socket).with_context(|| format!("{}", socket.display()))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    let headers = format!("host: stor\r\ncontent-type: application/json\r\n{headers}");
    exchange(stream, method, path, &headers, body)
}

/// Like [`request_within`], to a port on loopback in plain HTTP. It adds no content type.
pub fn request_to_port(
    timeout: Duration,
    port: u16,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> anyhow::Result<Response> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).with_context(|| format!("port {port}"))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    let headers = format!("host: 127.0.0.1:{port}\r\n{headers}");
    exchange(stream, method, path, &headers, body)
}

fn exchange(
    mut stream: impl Read + Write,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> anyhow::Result<Response> {
    let length = body.len();
    // A server that rejects an oversized body responds without reading the rest of it.
    let sent = write!(
        stream,
        "{method} {path} HTTP/1.1\r\nconnection: close\r\n{headers}content-length: {length}\r\n\r\n{body}"
    );
    match sent {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => return Err(error.into()),
        Ok(()) | Err(_) => {}
    }
    let mut bytes = Vec::new();
    let read = stream.read_to_end(&mut bytes);
    // If the server leaves part of an oversized body unread, the connection is reset after the response.
    let reset = |error: &std::io::Error| error.kind() == std::io::ErrorKind::ConnectionReset;
    let was_reset = read.as_ref().is_err_and(reset) && !bytes.is_empty();
    if !was_reset {
        read.with_context(|| format!("cannot read the response to {method} {path}"))?;
    }
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let (headers, body) = text
        .split_once("\r\n\r\n")
        .context("the response has no headers")?;
    let status = headers.split(' ').nth(1).and_then(|word| word.parse().ok());
    let headers = headers.to_lowercase();
    let length = format!("content-length: {}", body.len());
    let is_complete = headers.lines().any(|line| line == length);
    ensure!(
        !was_reset || is_complete,
        "the response to {method} {path} is truncated: {text}"
    );
    Ok(Response {
        status: status.with_context(|| format!("no status in {headers}"))?,
        headers,
        body: body.to_owned(),
    })
}
