//! Validation and normalization of [`Settings`]. No error repeats its input, which may contain a secret.

use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use reqwest::Url;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::error::{Error, Result};
use crate::settings::{Credentials, Secret, Settings};

/// S3 limits a key to 1,024 bytes, and the longest key below the prefix has about 210.
const MAX_URL: usize = 768;
const MAX_REGION: usize = 64;
const MAX_KEY: usize = 256;
const MAX_SESSION_TOKEN: usize = 8 << 10;
const MAX_PASSPHRASE: usize = 1 << 10;
const MAX_CERTIFICATES: usize = 256 << 10;

/// The characters that are escaped in a segment of a normalized URL.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'+')
    .remove(b'=')
    .remove(b',')
    .remove(b':')
    .remove(b'@');

/// A parsed repository URL.
#[derive(Debug)]
pub(crate) enum Location {
    S3 { bucket: String, prefix: Vec<String> },
    Directory(Vec<String>),
}

impl Location {
    pub(crate) fn parse(url: &str) -> Result<Self> {
        let invalid = |reason: &str| {
            Error::invalid(format!("invalid repository URL: {reason}"))
                .with_remedy("use s3://BUCKET/PREFIX or file:///PATH")
        };
        let too_long = || invalid(&format!("it is longer than {MAX_URL} bytes"));
        if url.len() > MAX_URL {
            return Err(too_long());
        }
        let (scheme, rest) = url
            .trim()
            .split_once("://")
            .ok_or_else(|| invalid("it has no scheme"))?;
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        if rest.contains(['?', '#']) {
            return Err(invalid("it has a query or a fragment"));
        }
        if host.contains('@') {
            return Err(invalid("it contains a user name or a password"));
        }
        let path = segments(path).map_err(invalid)?;
        let location = match scheme.to_ascii_lowercase().as_str() {
            "s3" if is_bucket(host) => Self::S3 {
                bucket: host.to_owned(),
                prefix: path,
            },
            "s3" => {
                return Err(invalid(
                    "a bucket name has 3 to 63 letters, digits, dots, hyphens and underscores",
                ));
            }
            "file" if !host.is_empty() && !host.eq_ignore_ascii_case("localhost") => {
                return Err(invalid("the path is not absolute"));
            }
            "file" if path.is_empty() => return Err(invalid("it names no directory")),
            "file" => Self::Directory(path),
            _ => return Err(invalid("the scheme is neither s3 nor file")),
        };
        if location.to_string().len() > MAX_URL {
            return Err(too_long());
        }
        Ok(location)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, host, path) = match self {
            Self::S3 { bucket, prefix } => ("s3", bucket.as_str(), prefix),
            Self::Directory(path) => ("file", "", path),
        };
        write!(f, "{scheme}://{host}")?;
        for segment in path {
            write!(f, "/{}", utf8_percent_encode(segment, ESCAPED))?;
        }
        Ok(())
    }
}

fn consists_of(text: &str, punctuation: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn is_bucket(name: &str) -> bool {
    (3..=63).contains(&name.len())
        && consists_of(name, ".-_")
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
}

/// Splits and percent-decodes a path.
fn segments(path: &str) -> std::result::Result<Vec<String>, &'static str> {
    let mut segments = Vec::new();
    for encoded in path.split('/') {
        // The decoder would keep a malformed escape as text.
        let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        if !encoded.split('%').skip(1).all(is_escape) {
            return Err("a percent sign is not followed by two hexadecimal digits");
        }
        let segment = percent_decode_str(encoded)
            .decode_utf8()
            .map_err(|_| "the path is not UTF-8")?;
        match &*segment {
            "" | "." => {}
            ".." => return Err("the path contains `..`"),
            text if text.contains(|c: char| c == '/' || c.is_control()) => {
                return Err("the path contains a control character or an encoded slash");
            }
            _ => segments.push(segment.into_owned()),
        }
    }
    Ok(segments)
}

fn endpoint(given: &str) -> Result<String> {
    let invalid = |reason: &str| {
        Error::invalid(format!("invalid endpoint: {reason}"))
            .with_remedy("use https://HOST or https://HOST:PORT")
    };
    let scheme = if given.contains("://") { "" } else { "https://" };
    if given.contains('@') {
        return Err(invalid("it contains a user name or a password"));
    }
    if given.contains("..") {
        return Err(invalid("it contains `..`"));
    }
    let url = Url::parse(&format!("{scheme}{given}")).map_err(|error| invalid(&error.to_string()))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(invalid("the scheme is neither https nor http"));
    }
    let text = url.as_str().trim_end_matches('/');
    if text.len() > MAX_URL {
        return Err(invalid(&format!("it is longer than {MAX_URL} bytes")));
    }
    if !consists_of(text, ":/.-_[]") || !consists_of(url.path(), "/.-_") || text.contains("..") {
        return Err(invalid("it has a query, a fragment or an unsupported character"));
    }
    Ok(text.to_owned())
}

fn proxy(given: &str) -> Result<String> {
    let invalid = |reason: &str| {
        Error::invalid(format!("invalid proxy: {reason}")).with_remedy(
            "use http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, and percent-encode the password",
        )
    };
    let scheme = if given.contains("://") { "" } else { "http://" };
    let url = Url::parse(&format!("{scheme}{given}")).map_err(|error| invalid(&error.to_string()))?;
    if url.scheme() != "http" {
        return Err(invalid("the scheme is not http"));
    }
    if url.path() != "/" || url.query().is_some() || url.fragment().is_some() {
        return Err(invalid("it has a path, a query or a fragment"));
    }
    // The HTTP client would connect directly if it could not parse the host.
    if !consists_of(url.host_str().unwrap_or_default(), ":.-_[]") {
        return Err(invalid("the host has an unsupported character"));
    }
    if url.as_str().len() > MAX_URL {
        return Err(invalid(&format!("it is longer than {MAX_URL} bytes")));
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

fn key(what: &str, given: &Secret, limit: usize) -> Result<Secret> {
    let text = given.0.trim();
    if text.is_empty() || text.len() > limit || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        let message =
            format!("invalid {what}: expected 1 to {limit} printable ASCII characters without spaces");
        return Err(Error::invalid(message).with_remedy("check the credentials file"));
    }
    Ok(Secret(text.to_owned()))
}

fn certificates(pem: &str) -> Result<String> {
    let is_root = |der| rustls::RootCertStore::empty().add(der).is_ok();
    let mut found = CertificateDer::pem_slice_iter(pem.as_bytes()).peekable();
    let reason = if pem.len() > MAX_CERTIFICATES {
        "they are larger than 256 KiB"
    } else if pem.contains("PRIVATE KEY") {
        "they include a private key"
    } else if found.peek().is_none() || !found.all(|der| der.is_ok_and(is_root)) {
        "they are not certificates in PEM format"
    } else {
        return Ok(pem.to_owned());
    };
    Err(Error::invalid(format!("invalid CA certificates: {reason}"))
        .with_remedy("give a PEM file that contains only certificates"))
}

fn present(value: Option<&String>) -> Option<&str> {
    value.map(|text| text.trim()).filter(|text| !text.is_empty())
}

impl Settings {
    /// Validates the settings without I/O, and makes equivalent spellings equal.
    pub fn normalize(self) -> Result<Self> {
        let location = Location::parse(&self.url)?;
        let (given_endpoint, region) = (present(self.endpoint.as_ref()), present(self.region.as_ref()));
        let given_proxy = present(self.proxy.as_ref());
        let has_s3_option = given_endpoint.is_some()
            || region.is_some()
            || given_proxy.is_some()
            || self.virtual_hosted
            || self.credentials.is_some()
            || self.ca_certificates.is_some();
        match location {
            Location::Directory(_) if has_s3_option => {
                return Err(Error::invalid(
                    "a file URL takes no endpoint, region, credentials, CA certificates, proxy or virtual host",
                )
                .with_remedy("remove these options, or use an s3:// URL"));
            }
            Location::S3 { .. } if self.credentials.is_none() => {
                return Err(Error::invalid("an S3 URL needs credentials")
                    .with_remedy("give a credentials file, or ask for instance credentials"));
            }
            _ => {}
        }
        if region.is_some_and(|region| region.len() > MAX_REGION || !consists_of(region, "-_")) {
            return Err(Error::invalid(format!(
                "invalid region: expected at most {MAX_REGION} letters, digits, hyphens and underscores"
            )));
        }
        if let Some(Secret(passphrase)) = &self.passphrase
            && (passphrase.trim().is_empty() || passphrase.len() > MAX_PASSPHRASE)
        {
            let message = format!("the passphrase is empty or longer than {MAX_PASSPHRASE} bytes");
            return Err(Error::invalid(message).with_remedy("check the passphrase file"));
        }
        let credentials = match self.credentials {
            Some(Credentials::AccessKey {
                id,
                secret,
                session_token,
            }) => Some(Credentials::AccessKey {
                id: key("access key ID", &id, MAX_KEY)?,
                secret: key("secret access key", &secret, MAX_KEY)?,
                session_token: session_token
                    .map(|token| key("session token", &token, MAX_SESSION_TOKEN))
                    .transpose()?,
            }),
            other => other,
        };
        let normal = Self {
            url: location.to_string(),
            endpoint: given_endpoint.map(endpoint).transpose()?,
            region: region.map(str::to_owned),
            credentials,
            ca_certificates: self.ca_certificates.as_deref().map(certificates).transpose()?,
            passphrase: self.passphrase,
            repository_id: self.repository_id,
            proxy: given_proxy.map(proxy).transpose()?,
            virtual_hosted: self.virtual_hosted,
        };
        if let Location::S3 { bucket, .. } = &location {
            normal.service_url(bucket)?;
        }
        Ok(normal)
    }

    /// Returns the URL to which the requests for a bucket go. The endpoint and the region must be normalized.
    pub(crate) fn service_url(&self, bucket: &str) -> Result<Url> {
        let amazon = format!(
            "https://s3.{}.amazonaws.com",
            self.region.as_deref().unwrap_or("us-east-1")
        );
        let mut url = Url::parse(self.endpoint.as_ref().unwrap_or(&amazon))
            .map_err(|error| Error::invalid(format!("invalid endpoint or region: {error}")))?;
        if self.virtual_hosted {
            // A host name has no case, so it would select another bucket.
            let is_label = |label: &str| {
                !label.is_empty() && !label.contains(|c: char| c == '_' || c.is_ascii_uppercase())
            };
            let host = url.domain().map(|domain| format!("{bucket}.{domain}"));
            if !bucket.split('.').all(is_label) || host.is_none_or(|host| url.set_host(Some(&host)).is_err())
            {
                return Err(
                    Error::invalid("the bucket and the endpoint do not form a virtual host name")
                        .with_remedy(
                            "use an endpoint with a DNS name, and a bucket without capitals and underscores",
                        ),
                );
            }
        }
        Ok(url)
    }
}
