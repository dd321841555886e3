//! A MinIO server on loopback, with one empty bucket.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use tempfile::TempDir;

use crate::{skipped, wait};

const BUCKET: &str = "backups";
const ACCESS_KEY: &str = "stor-test-access-key";
const SECRET_KEY: &str = "stor-test-secret-key";
/// Another process can take the port before MinIO binds it.
const MAX_STARTS: usize = 5;

/// A running server. Dropping it stops the server and removes its data.
#[derive(Debug)]
pub struct Minio {
    server: Child,
    endpoint: String,
    data: PathBuf,
    directory: TempDir,
}

impl Minio {
    /// Starts a server. Records a skip and returns `None` if MinIO is not installed.
    pub fn start() -> Option<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        if !std::env::split_paths(&path).any(|directory| directory.join("minio").is_file()) {
            skipped(std::thread::current().name().unwrap_or("a test"), "minio");
            return None;
        }
        let mut result = Self::launch();
        for _ in 1..MAX_STARTS {
            result = result.or_else(|_| Self::launch());
        }
        Some(result.unwrap_or_else(|error| panic!("cannot start MinIO: {error:#}")))
    }

    fn launch() -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let data = directory.path().join("data");
        // On a single drive, MinIO treats each top-level directory as a bucket.
        fs::create_dir_all(data.join(BUCKET))?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let log = File::create(directory.path().join("log"))?;
        let server = Command::new("minio")
            .args(["server", "--address", &address])
            .arg(&data)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", directory.path())
            .env("MINIO_ROOT_USER", ACCESS_KEY)
            .env("MINIO_ROOT_PASSWORD", SECRET_KEY)
            .env("MINIO_BROWSER", "off")
            .env("MINIO_UPDATE", "off")
            // Allows a data directory on the root file system, and preallocates less memory.
            .env("MINIO_CI_CD", "on")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("cannot run minio")?;
        let mut minio = Self {
            server,
            endpoint: format!("http://{address}"),
            data,
            directory,
        };
        wait::until(wait::LONG, "MinIO is ready", || {
            let log = fs::read_to_string(minio.directory.path().join("log"))?;
            if let Some(status) = minio.server.try_wait()? {
                bail!("minio ended with {status}: {log}");
            }
            // The banner shows that the port belongs to this server.
            Ok(log.contains(&minio.endpoint) && is_ready(&address).unwrap_or(false))
        })?;
        Ok(minio)
    }

    /// Returns the URL of the server.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns the name of the bucket.
    pub fn bucket(&self) -> &'static str {
        BUCKET
    }

    /// Returns the access key ID.
    pub fn access_key(&self) -> &'static str {
        ACCESS_KEY
    }

    /// Returns the secret access key.
    pub fn secret_key(&self) -> &'static str {
        SECRET_KEY
    }

    /// Returns both in the format of `~/.aws/credentials`.
    pub fn credentials(&self) -> String {
        format!("[default]\naws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n")
    }

    /// Returns the server's drive. Each object is a directory `BUCKET/KEY` in it.
    pub fn data_dir(&self) -> &Path {
        &self.data
    }
}

fn is_ready(address: &str) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    write!(
        stream,
        "GET /minio/health/cluster HTTP/1.0\r\nHost: {address}\r\n\r\n"
    )?;
    let mut status = [0; 12];
    stream.read_exact(&mut status)?;
    Ok(status.ends_with(b"200"))
}

impl Drop for Minio {
    fn drop(&mut self) {
        drop(self.server.kill());
        drop(self.server.wait());
    }
}
