//! The remote `r` of a run: a directory, or a bucket of MinIO that the cluster reaches through a relay.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use stor_test_support::minio::Minio;
use stor_tests::relay::Relay;

pub(super) struct Remote {
    dir: PathBuf,
    s3: Option<S3>,
}

struct S3 {
    server: Minio,
    relay: Relay,
    credentials: PathBuf,
}

impl Remote {
    pub(super) fn directory(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            s3: None,
        }
    }

    /// Starts MinIO, and writes its access key to the file `credentials`.
    pub(super) fn bucket(credentials: PathBuf) -> anyhow::Result<Self> {
        let server = Minio::start().context("MinIO is missing")?;
        fs::write(&credentials, server.credentials())?;
        let relay = Relay::start(server.endpoint().trim_start_matches("http://").parse()?)?;
        Ok(Self {
            dir: server.data_dir().join(server.bucket()),
            s3: Some(S3 {
                server,
                relay,
                credentials,
            }),
        })
    }

    /// The directory with its objects.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The URL and the options with which the test opens it, whatever the relay does.
    pub(super) fn location(&self) -> String {
        self.location_with(|s3| s3.server.endpoint().to_owned())
    }

    pub(super) fn location_for_cluster(&self) -> String {
        self.location_with(|s3| format!("http://{}", s3.relay.address()))
    }

    fn location_with(&self, endpoint: impl Fn(&S3) -> String) -> String {
        let Some(s3) = &self.s3 else {
            return format!("file://{}", self.dir.display());
        };
        let (bucket, credentials) = (s3.server.bucket(), s3.credentials.display());
        format!(
            "s3://{bucket} --endpoint {} --credentials-file {credentials}",
            endpoint(s3)
        )
    }

    /// The cluster's way to the bucket. A directory has none.
    pub(super) fn relay(&self) -> Option<&Relay> {
        self.s3.as_ref().map(|s3| &s3.relay)
    }
}
