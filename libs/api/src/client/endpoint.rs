//! HTTP connection to one controller, with its credentials. The URL is `http://HOST:PORT`,
//! `https://HOST:PORT`, or `unix:PATH` for the socket in the controller's directory.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use reqwest::header::{ACCEPT, AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Method, RequestBuilder};
use stor_input::address::{self, API_PORT};
use stor_input::text;
use stor_pki::AccessToken;

use super::{Options, SetupError};

/// A controller that does not accept the connection within this time is skipped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an idle connection is kept for reuse. Shorter than the controller's idle timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const INVALID_SCHEME: &str = "it must begin with http://, https:// or unix:";
/// Maximum length of a unix socket path: the size of `sun_path` minus the terminating NUL.
const MAX_SOCKET_PATH: usize = 107;

/// The base URL and HTTP client for one controller. Cheap to clone.
#[derive(Clone)]
pub(super) struct Endpoint {
    base: String,
    http: reqwest::Client,
    /// The socket's directory, kept open so that a long socket path can be reached through `/proc/self/fd`.
    _socket_dir: Option<Arc<File>>,
}

impl Endpoint {
    /// Builds a request. It carries the API token, if one is configured.
    pub(super) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{}{path}", self.base))
    }
}

/// The API token and TLS settings that all endpoints of a client share.
pub(super) struct EndpointConfig {
    headers: HeaderMap,
    has_token: bool,
    has_ca_file: bool,
    tls: rustls::ClientConfig,
}

impl EndpointConfig {
    /// Reads the CA file.
    pub(super) fn new(options: &Options, token: Option<&AccessToken>) -> Result<Self, SetupError> {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
        let mut pin = None;
        if let Some(token) = token {
            let value = HeaderValue::from_str(&format!("Bearer {}", token.reveal()));
            // A token contains only ASCII letters, digits and hyphens, so it is always a valid header value.
            if let Ok(mut value) = value {
                value.set_sensitive(true);
                headers.insert(AUTHORIZATION, value);
            }
            pin = Some(token.pin);
        }
        let ca_certificates = match &options.ca_file {
            Some(path) => read_ca_certificates(path)?,
            None => Vec::new(),
        };
        let tls = stor_pki::api_client(&ca_certificates, pin).map_err(|source| SetupError::Tls { source })?;
        Ok(Self {
            headers,
            has_token: pin.is_some(),
            has_ca_file: options.ca_file.is_some(),
            tls,
        })
    }

    fn builder(&self) -> reqwest::ClientBuilder {
        // Ignore proxy settings from the environment: controller addresses resolve only in the cluster's
        // network.
        reqwest::Client::builder()
            .default_headers(self.headers.clone())
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("stor/", env!("CARGO_PKG_VERSION")))
            .no_proxy()
    }

    /// A client that trusts the system's roots. `None` if the system has none.
    fn with_system_roots(&self) -> Option<reqwest::Client> {
        // reqwest panics without a default provider. An error means that one is installed already.
        drop(self.tls.crypto_provider().as_ref().clone().install_default());
        self.builder().http1_only().build().ok()
    }

    /// Returns the normalized URL and the endpoint for one controller. Does not connect.
    pub(super) fn endpoint(&self, raw_url: &str) -> Result<(String, Endpoint), SetupError> {
        let mut builder = self.builder().tls_backend_preconfigured(self.tls.clone());
        let mut system_client = None;
        let url = raw_url.trim().trim_end_matches('/').to_owned();
        let mut socket_dir = None;
        let base = if let Some(path) = url.strip_prefix("unix:") {
            let (path, dir) = shorten_socket_path(Path::new(path.trim_start_matches("//")));
            builder = builder.unix_socket(path);
            socket_dir = dir;
            "http://controller".to_owned()
        } else {
            let parsed = parse_url(raw_url, &url)?;
            // Plaintext HTTP to another machine would expose the token to eavesdroppers.
            if self.has_token && parsed.scheme() == "http" && !is_loopback(&parsed) {
                return Err(SetupError::Plain { url });
            }
            if parsed.scheme() == "https" && !self.has_token && !self.has_ca_file {
                system_client = self.with_system_roots();
            }
            url.clone()
        };
        let http = match system_client {
            Some(client) => client,
            None => builder.build().map_err(|source| SetupError::Http { source })?,
        };
        let endpoint = Endpoint {
            base,
            http,
            _socket_dir: socket_dir,
        };
        Ok((url, endpoint))
    }
}

/// The URLs to try for an address as a user gives it. `HOST` and `HOST:PORT` use TLS. A URL without a port may be
/// a proxy on the scheme's own port, so that port is tried before the API's.
pub(super) fn candidates(given: &str) -> Vec<String> {
    let url = given.trim().trim_end_matches('/');
    let (scheme, rest) = url
        .split_once("://")
        .map_or((None, url), |(scheme, rest)| (Some(scheme), rest));
    match (scheme, address::host_and_port(rest)) {
        _ if url.starts_with("unix:") => vec![given.to_owned()],
        (None, Ok((host, port))) => vec![format!(
            "https://{}",
            address::join(host, port.unwrap_or(API_PORT))
        )],
        (Some(scheme), Ok((host, None))) => {
            vec![
                url.to_owned(),
                format!("{scheme}://{}", address::join(host, API_PORT)),
            ]
        }
        _ => vec![given.to_owned()],
    }
}

/// Returns a path that fits into `sun_path`, and the directory that must stay open while the path is used.
fn shorten_socket_path(path: &Path) -> (PathBuf, Option<Arc<File>>) {
    let unchanged = || (path.to_owned(), None);
    if path.as_os_str().len() <= MAX_SOCKET_PATH {
        return unchanged();
    }
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return unchanged();
    };
    // If the directory cannot be opened, connecting fails later with an error that names the original path.
    let Ok(dir) = File::open(dir) else {
        return unchanged();
    };
    let short_path = Path::new("/proc/self/fd")
        .join(dir.as_raw_fd().to_string())
        .join(name);
    (short_path, Some(Arc::new(dir)))
}

/// Whether the host of a URL is `localhost` or a loopback address.
fn is_loopback(url: &reqwest::Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let address = host.parse::<std::net::IpAddr>();
    address.map_or(host == "localhost", |address| address.is_loopback())
}

fn parse_url(raw_url: &str, url: &str) -> Result<reqwest::Url, SetupError> {
    let invalid = |reason: String| SetupError::Url {
        url: raw_url.to_owned(),
        why: reason,
    };
    let parsed = reqwest::Url::parse(url).map_err(|source| {
        // The parser's message "relative URL without a base" does not help a user who omitted the scheme.
        invalid(if url.contains("://") {
            source.to_string()
        } else {
            INVALID_SCHEME.to_owned()
        })
    })?;
    if !matches!(parsed.scheme(), "http" | "https") {
        return Err(invalid(INVALID_SCHEME.to_owned()));
    }
    if parsed.path() != "/" || parsed.query().is_some() || parsed.fragment().is_some() {
        return Err(invalid(
            "expected https://HOST:PORT without a path, query or fragment".to_owned(),
        ));
    }
    Ok(parsed)
}

pub(super) fn read_token(path: &Path) -> Result<AccessToken, SetupError> {
    let text = text::read(path).map_err(|source| SetupError::TokenFile {
        path: path.to_owned(),
        source,
    })?;
    text.parse().map_err(|source| SetupError::Token {
        path: path.to_owned(),
        source,
    })
}

fn read_ca_certificates(path: &Path) -> Result<Vec<rustls::pki_types::CertificateDer<'static>>, SetupError> {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;
    let unreadable = |source| SetupError::CaFile {
        path: path.to_owned(),
        source,
    };
    let content = File::open(path).and_then(text::read_bytes).map_err(unreadable)?;
    // DER: an ASN.1 sequence with a length of one or two bytes. No text begins like this.
    if matches!(content[..], [0x30, 0x81 | 0x82, ..]) {
        return Ok(vec![CertificateDer::from(content)]);
    }
    // PEM that was copied from YAML is indented.
    let pem = text::decode(&content).map_err(unreadable)?;
    let pem: String = pem.lines().flat_map(|line| [line.trim(), "\n"]).collect();
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match read {
        Ok(all) if !all.is_empty() => Ok(all),
        Ok(_) | Err(_) => Err(SetupError::NoCertificate {
            path: path.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_and_port_are_optional() {
        for (given, urls) in [
            ("c1:3370", "https://c1:3370"),
            (" c1 ", "https://c1:3370"),
            ("fd00::1", "https://[fd00::1]:3370"),
            ("https://c1/", "https://c1 https://c1:3370"),
            ("https://c1:443", "https://c1:443"),
            ("unix:/run/api.sock", "unix:/run/api.sock"),
        ] {
            assert_eq!(candidates(given).join(" "), urls);
        }
    }

    /// `text` as editors and shells save it.
    fn variants(text: &str) -> [Vec<u8>; 3] {
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let indented = format!("  {}", text.replace('\n', "\n  "));
        [marked.into_bytes(), utf16, indented.into_bytes()]
    }

    #[test]
    fn token_and_ca_files_are_read_in_any_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pem = stor_pki::CertificateAuthority::generate()
            .unwrap()
            .certificate_pem();
        let der = stor_pki::certificate_from_pem(&pem).unwrap();
        for content in variants(&pem).into_iter().chain([der.to_vec()]) {
            std::fs::write(file.path(), content).unwrap();
            assert_eq!(
                read_ca_certificates(file.path()).unwrap(),
                std::slice::from_ref(&der)
            );
        }
        let expected = AccessToken::of(stor_pki::fingerprint(&der), "name", "nonce").reveal();
        for content in variants(&format!("{expected}\n")) {
            std::fs::write(file.path(), content).unwrap();
            assert_eq!(read_token(file.path()).unwrap().reveal(), expected);
        }
    }
}
