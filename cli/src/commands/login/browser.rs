//! `storctl login --oidc`: a login in the user's browser, which returns to a port on loopback (RFC 8252).

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use stor_api::calls;
use stor_api::client::Client;
use stor_api::objects::LoginRequest;
use stor_input::text::printable;
use stor_pki::AccessToken;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::connection::parse_token;
use crate::error::Failure;
use crate::output::{Format, note, stderr};

/// Time that the user has to log in.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(10);
/// Limits for the browser's connections, some of which it opens in advance and never uses.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REQUEST_BYTES: u64 = 64 << 10;
const MAX_CONNECTIONS: usize = 16;
const RESPONSE: &[u8] = b"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\nClose this page. storctl shows the result of the login.\n";

/// Returns the secret of a new session.
pub(super) async fn log_in(
    client: &Client,
    format: Format,
    host: &str,
    port: u16,
) -> Result<AccessToken, Failure> {
    let listener = TcpListener::bind(("127.0.0.1", port)).await.map_err(|error| {
        Failure::failed(format!("cannot listen on port {port}: {error}"))
            .help("choose another one that the provider allows with --callback-port")
    })?;
    let mut request = LoginRequest {
        verifier: stor_pki::nonce().map_err(|error| Failure::failed(error.to_string()))?,
        redirect_uri: format!("http://{host}:{}/callback", listener.local_addr()?.port()),
        ..LoginRequest::default()
    };
    let url = client
        .send(calls::log_in(&request))
        .await?
        .url
        .unwrap_or_default();
    note("Open this page in a browser on this machine:");
    note(&printable(&url));
    // The command cannot end before the user has seen the URL.
    stderr::flush(format, None);
    let state = url
        .split(['?', '&'])
        .find(|pair| pair.starts_with("state="))
        .unwrap_or_default();
    let returned = timeout(LOGIN_TIMEOUT, await_return(&listener, state)).await;
    request.response =
        Some(returned.map_err(|_| Failure::failed("the browser did not return within 10 minutes"))??);
    let login = client.send(calls::log_in(&request)).await?;
    if let Some(session) = &login.session {
        note(&printable(&format!(
            "{} has the role {} until {}",
            session.user, session.role, session.expires_at
        )));
    }
    parse_token(&login.secret.unwrap_or_default(), "the controller's response")
}

/// Returns the query of the first request that carries `state`. The tab of an earlier login must not end this one.
async fn await_return(listener: &TcpListener, state: &str) -> std::io::Result<String> {
    let mut requests = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if requests.len() < MAX_CONNECTIONS => {
                requests.push(timeout(REQUEST_TIMEOUT, serve(accepted?.0)));
            }
            Some(served) = requests.next() => {
                if let Ok(Some(query)) = served && query.contains(state) {
                    return Ok(query);
                }
            }
        }
    }
}

async fn serve(mut stream: TcpStream) -> Option<String> {
    let mut lines = BufReader::new((&mut stream).take(MAX_REQUEST_BYTES)).lines();
    let first = lines.next_line().await.ok()??;
    // Closing with unread headers would reset the connection.
    while !lines.next_line().await.ok()??.is_empty() {}
    stream.write_all(RESPONSE).await.ok()?;
    Some(
        first
            .strip_prefix("GET /callback?")?
            .split(' ')
            .next()?
            .to_owned(),
    )
}
