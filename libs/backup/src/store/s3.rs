//! An S3 bucket as an object store. Nothing is taken from the environment, and no redirect is followed.

use std::error::Error as StdError;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::client::HttpError;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{
    BackoffConfig, GetOptions, ObjectStore as _, ObjectStoreExt as _, PutMode, PutPayload, RetryConfig,
};
use stor_host::root_cause;

use super::http::{Connector, FINAL_NOT_IMPLEMENTED};
use super::{Backend, Mode, Object, ObjectPage, Part, Patience, tls, too_large};
use crate::error::{Error, ErrorKind, Result};
use crate::settings::{Credentials, Settings};

const CERTIFICATE_REMEDY: &str =
    "install the package ca-certificates, or give the remote the CA certificate of the endpoint";

/// The error codes that are explained. Only the code of a response is reported: the rest can repeat a credential.
const CODES: &[(&str, ErrorKind, &str)] = &[
    (
        "NoSuchBucket",
        ErrorKind::NoRepository,
        "the bucket does not exist",
    ),
    (
        "InvalidBucketName",
        ErrorKind::Invalid,
        "the bucket name is invalid",
    ),
    (
        "InvalidAccessKeyId",
        ErrorKind::Denied,
        "the access key ID is unknown",
    ),
    (
        "SignatureDoesNotMatch",
        ErrorKind::Denied,
        "the secret access key is wrong",
    ),
    ("ExpiredToken", ErrorKind::Denied, "the session token has expired"),
    ("InvalidToken", ErrorKind::Denied, "the session token is invalid"),
    (
        "RequestTimeTooSkewed",
        ErrorKind::Denied,
        "the clocks of this machine and the service differ",
    ),
    (
        "InvalidObjectState",
        ErrorKind::Denied,
        "the object is in an archive storage class",
    ),
    ("AccessDenied", ErrorKind::Denied, "access is denied"),
    (
        "AuthorizationHeaderMalformed",
        ErrorKind::Invalid,
        "the region or the access key ID is wrong",
    ),
    ("QuotaExceeded", ErrorKind::Full, "the quota is exceeded"),
    (
        "XMinioAdminBucketQuotaExceeded",
        ErrorKind::Full,
        "the quota is exceeded",
    ),
    (
        "XMinioStorageFull",
        ErrorKind::Full,
        "the service has no space left",
    ),
    (
        "SlowDown",
        ErrorKind::Unavailable,
        "the service is throttling requests",
    ),
    ("BadDigest", ErrorKind::Unavailable, "the upload was corrupted"),
    (
        "XAmzContentChecksumMismatch",
        ErrorKind::Unavailable,
        "the upload was corrupted",
    ),
    ("RequestTimeout", ErrorKind::Unavailable, "the request timed out"),
];

pub(crate) struct S3 {
    client: AmazonS3,
    /// Builds `without_checksums`.
    pub(crate) builder: AmazonS3Builder,
    /// The client for uploads, once the service has accepted one only without a checksum.
    without_checksums: OnceLock<AmazonS3>,
    /// The service has rejected a conditional write as not implemented.
    lacks_conditions: AtomicBool,
    /// The texts that no error may contain.
    secrets: Vec<String>,
    /// Names the proxy in errors. Empty without one.
    route: String,
    bucket: String,
    /// Empty, or ends with a slash.
    prefix: String,
}

/// Omits the client, which holds the credentials.
impl std::fmt::Debug for S3 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "s3://{}/{}", self.bucket, self.prefix)
    }
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Returns the HTTP status of a failed request. `object_store` exposes it only as text.
fn status(error: &object_store::Error) -> Option<u16> {
    let text = error.to_string();
    let status = text.split_once("status code: ")?.1.get(..3)?.parse().ok()?;
    Some(if status == FINAL_NOT_IMPLEMENTED {
        501
    } else {
        status
    })
}

fn has_code(error: &object_store::Error, code: &str) -> bool {
    error.to_string().contains(&format!("<Code>{code}</Code>"))
}

fn is_absent(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. }) && !has_code(error, "NoSuchBucket")
}

impl S3 {
    pub(crate) fn new(
        settings: &Settings,
        bucket: String,
        prefix: &[String],
        patience: Patience,
    ) -> Result<Self> {
        let is_http = settings
            .endpoint
            .as_ref()
            .is_some_and(|url| url.starts_with("http://"));
        let invalid = || Error::invalid("the CA certificates are not in PEM format");
        let tls = settings
            .ca_certificates
            .as_deref()
            .map(|pem| tls::trusting(pem).ok_or_else(invalid))
            .transpose()?;
        let (max_retries, seconds) = match patience {
            Patience::Interactive => (2, 3),
            Patience::Background => (10, 60),
        };
        let service = settings.service_url(&bucket)?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(&bucket)
            .with_endpoint(service.as_str().trim_end_matches('/'))
            .with_virtual_hosted_style_request(settings.virtual_hosted)
            .with_allow_http(is_http)
            // TLS protects the payload already, so it is not signed.
            .with_unsigned_payload(!is_http)
            .with_disable_bulk_delete(true)
            .with_http_connector(Connector { patience, is_http, tls, proxy: settings.proxy.clone(), service })
            .with_retry(RetryConfig {
                backoff: BackoffConfig::default(),
                max_retries,
                retry_timeout: Duration::from_secs(seconds),
            });
        if let Some(region) = &settings.region {
            builder = builder.with_region(region);
        }
        let mut secrets = Vec::new();
        match &settings.credentials {
            Some(Credentials::AccessKey {
                id,
                secret,
                session_token,
            }) => {
                builder = builder
                    .with_access_key_id(&id.0)
                    .with_secret_access_key(&secret.0);
                secrets.extend(
                    [id, secret]
                        .into_iter()
                        .chain(session_token)
                        .map(|text| text.0.clone()),
                );
                if let Some(token) = session_token {
                    builder = builder.with_token(&token.0);
                }
            }
            // A builder without a key uses the metadata service.
            Some(Credentials::Instance) => {}
            None => return Err(Error::invalid("an S3 URL needs credentials")),
        }
        // A bucket with Object Lock rejects uploads without a checksum.
        let client = builder.clone().with_checksum_algorithm(Checksum::SHA256).build();
        let client = client.map_err(|error| {
            Error::invalid(format!("cannot set up TLS: {}", root_cause(&error)))
                .with_remedy(CERTIFICATE_REMEDY)
        })?;
        let prefix = prefix.iter().flat_map(|segment| [segment, "/"]).collect();
        Ok(Self {
            client,
            builder,
            without_checksums: OnceLock::new(),
            lacks_conditions: AtomicBool::new(false),
            secrets,
            route: settings
                .public_proxy()
                .map_or_default(|proxy| format!(" through the proxy {proxy}")),
            bucket,
            prefix,
        })
    }

    fn path(&self, key: &str) -> Result<Path> {
        Path::parse(format!("{}{key}", self.prefix))
            .map_err(|_| Error::invalid(format!("invalid key {key:?}")))
    }

    /// Uploads with a checksum, unless the service turns out not to know that header.
    async fn upload(&self, path: &Path, payload: &PutPayload, mode: PutMode) -> object_store::Result<()> {
        let plain = self.without_checksums.get();
        let put = plain
            .unwrap_or(&self.client)
            .put_opts(path, payload.clone(), mode.clone().into());
        let Err(error) = put.await else { return Ok(()) };
        let is_explained = CODES.iter().any(|(code, ..)| has_code(&error, code));
        if plain.is_some() || is_explained || !matches!(status(&error), Some(400 | 501)) {
            return Err(error);
        }
        let plain = self.builder.clone().build()?;
        match plain.put_opts(path, payload.clone(), mode.into()).await {
            Ok(_) => drop(self.without_checksums.set(plain)),
            // This may only say that the checksum is required.
            Err(second) if status(&second) == Some(400) => return Err(error),
            Err(second) => return Err(second),
        }
        Ok(())
    }

    /// Uploads unless the object exists. Returns `false` if the service does not implement that condition.
    async fn upload_if_absent(&self, path: &Path, payload: &PutPayload) -> object_store::Result<bool> {
        if self.lacks_conditions.load(Ordering::Relaxed) {
            return Ok(false);
        }
        match self.upload(path, payload, PutMode::Create).await {
            Err(error) if is_unsupported(&error) => {
                self.lacks_conditions.store(true, Ordering::Relaxed);
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    /// Returns the error code of a response, if it is safe to show.
    fn code(&self, error: &object_store::Error) -> Option<String> {
        let text = error.to_string();
        let (code, _) = text.split_once("<Code>")?.1.split_once("</Code>")?;
        let is_word = (1..=64).contains(&code.len()) && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
        (is_word && !self.secrets.iter().any(|secret| code.contains(secret))).then(|| code.to_owned())
    }

    pub(crate) fn classify(&self, action: &str, key: &str, error: &object_store::Error) -> Error {
        let failed = |kind, reason: &str| {
            Error::new(
                kind,
                format!("cannot {action} {self:?}{key}{}: {reason}", self.route),
            )
        };
        // The second form is the answer to CONNECT.
        if status(error) == Some(407) || root_cause(error).contains("proxy authorization required") {
            return failed(ErrorKind::Denied, "the proxy denies access (HTTP 407)")
                .with_remedy("check the user and the password in the URL of the proxy");
        }
        if METADATA_PATHS.iter().any(|path| error.to_string().contains(path)) {
            let (kind, reason) = match status(error) {
                Some(status @ 400..500) => (ErrorKind::Denied, format!("HTTP {status}")),
                _ => (ErrorKind::Unavailable, root_cause(error)),
            };
            return failed(
                kind,
                &format!("the instance metadata service gives no credentials ({reason})"),
            )
            .with_remedy("attach an IAM role to each storage node, or give the remote an access key");
        }
        if let Some((code, kind, reason)) = CODES.iter().find(|(code, ..)| has_code(error, code)) {
            return failed(*kind, &format!("{reason} ({code})"));
        }
        if causes(error).any(<dyn StdError>::is::<HttpError>) {
            let cause = root_cause(error);
            return if cause.contains("invalid peer certificate") {
                failed(ErrorKind::Invalid, &cause).with_remedy(CERTIFICATE_REMEDY)
            } else if cause.contains("corrupt message") {
                failed(ErrorKind::Invalid, "the endpoint does not use TLS")
                    .with_remedy("check the port, or begin the endpoint with http://")
            } else {
                failed(ErrorKind::Unavailable, &cause)
            };
        }
        if error.to_string().contains("non-partial response") {
            return failed(
                ErrorKind::Invalid,
                "the service ignores range requests, which restores need",
            )
            .with_remedy("use a service or proxy that supports the Range header");
        }
        let status = status(error).or_else(|| error.to_string().contains("Received redirect").then_some(301));
        let (kind, reason) = match status {
            Some(300..=399) => (
                ErrorKind::Invalid,
                "the bucket is in another region or at another endpoint",
            ),
            Some(401 | 403) => (ErrorKind::Denied, "access is denied"),
            Some(404) => (ErrorKind::NoRepository, "the bucket does not exist"),
            Some(507) => (ErrorKind::Full, "the service has no space left"),
            Some(429) => (ErrorKind::Unavailable, "the service is throttling requests"),
            Some(408 | 409 | 500..) => (ErrorKind::Unavailable, "the service is unavailable"),
            Some(_) => (ErrorKind::Invalid, "the service rejected the request"),
            None => return failed(ErrorKind::Unavailable, "the response is not a valid S3 response"),
        };
        let code = self.code(error).map_or_default(|code| format!(", {code}"));
        failed(
            kind,
            &format!("{reason} (HTTP {}{code})", status.unwrap_or_default()),
        )
    }
}

/// The paths that are requested from the instance metadata service.
const METADATA_PATHS: [&str; 2] = ["/latest/api/token", "/latest/meta-data/iam/"];

fn is_unsupported(error: &object_store::Error) -> bool {
    status(error) == Some(501) || has_code(error, "NotImplemented")
}

fn is_unmet_condition(error: &object_store::Error) -> bool {
    matches!(status(error), Some(304 | 412))
}

impl Backend for S3 {
    fn put<'a>(&'a self, key: &'a str, data: Vec<Bytes>, mode: Mode) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (path, payload) = (self.path(key)?, PutPayload::from_iter(data));
            let failed = |error| self.classify("write", key, &error);
            if mode == Mode::Create {
                let exists = || Error::new(ErrorKind::Exists, format!("{self:?}{key} exists already"));
                // Some services reject a conditional write, and others ignore the condition.
                if self.exists(key).await? {
                    return Err(exists());
                }
                match self.upload_if_absent(&path, &payload).await {
                    Ok(true) => return Ok(()),
                    Ok(false) => {}
                    Err(error) if is_unmet_condition(&error) => return Err(exists()),
                    Err(error) => return Err(failed(error)),
                }
            }
            self.upload(&path, &payload, PutMode::Overwrite)
                .await
                .map_err(failed)
        })
    }

    fn creates_exclusively<'a>(&'a self, key: &'a str, data: Bytes) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            match self.upload_if_absent(&self.path(key)?, &data.into()).await {
                Err(error) if is_unmet_condition(&error) => Ok(true),
                Err(error) => Err(self.classify("write", key, &error)),
                Ok(_) => Ok(false),
            }
        })
    }

    fn get<'a>(&'a self, key: &'a str, part: Part) -> BoxFuture<'a, Result<Option<Bytes>>> {
        Box::pin(async move {
            let failed = |error| self.classify("read", key, &error);
            let (range, limit) = match part {
                Part::AtMost(limit) => (None, limit),
                Part::Range(range) => (Some(range.clone()), range.end - range.start),
            };
            let options = GetOptions::new().with_range(range);
            let response = match self.client.get_opts(&self.path(key)?, options).await {
                Ok(response) => response,
                Err(error) if is_absent(&error) => return Ok(None),
                // The range starts after the end of the object.
                Err(error) if status(&error) == Some(416) => return Ok(Some(Bytes::new())),
                Err(error) => return Err(failed(error)),
            };
            let length = response.range.end.saturating_sub(response.range.start);
            if length > limit {
                return Err(too_large(key, limit));
            }
            let mut data = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
            let mut body = response.into_stream();
            while let Some(bytes) = body.try_next().await.map_err(failed)? {
                if (data.len() + bytes.len()) as u64 > limit {
                    return Err(too_large(key, limit));
                }
                data.extend_from_slice(&bytes);
            }
            Ok(Some(data.into()))
        })
    }

    fn exists<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            match self.client.head(&self.path(key)?).await {
                Ok(_) => Ok(true),
                Err(error) if is_absent(&error) => Ok(false),
                Err(error) => Err(self.classify("read", key, &error)),
            }
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match self.client.delete(&self.path(key)?).await {
                Err(error) if !is_absent(&error) => Err(self.classify("delete", key, &error)),
                _ => Ok(()),
            }
        })
    }

    fn list<'a>(
        &'a self,
        directory: &'a str,
        token: Option<String>,
        limit: usize,
    ) -> BoxFuture<'a, Result<ObjectPage>> {
        Box::pin(async move {
            let prefix = format!("{}/", self.path(directory)?);
            // Only the service's own token continues a listing, because not every service sorts its keys.
            let options = PaginatedListOptions {
                page_token: token,
                max_keys: Some(limit),
                ..PaginatedListOptions::default()
            };
            let page = self.client.list_paginated(Some(&prefix), options).await;
            let page = page.map_err(|error| self.classify("list", directory, &error))?;
            let objects = page.result.objects.into_iter().filter_map(|object| {
                Some(Object {
                    name: object.location.as_ref().strip_prefix(&prefix)?.to_owned(),
                    size: object.size,
                    modified: object.last_modified.into(),
                })
            });
            Ok(ObjectPage {
                objects: objects.collect(),
                next: page.page_token.filter(|token| !token.is_empty()),
            })
        })
    }

    fn directories<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move {
            let listed = self
                .client
                .list_with_delimiter(Some(&self.path(directory)?))
                .await;
            let listed = listed.map_err(|error| self.classify("list", directory, &error))?;
            Ok(listed
                .common_prefixes
                .iter()
                .filter_map(Path::filename)
                .map(str::to_owned)
                .collect())
        })
    }

    fn page_size(&self) -> usize {
        1000
    }
}
