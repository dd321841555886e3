//! The compressed archive, its size limit and its manifest. All text passes through [`redact`].

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use stor_host::atomic_file::OWNER_ONLY;

use super::redact::redact;
use crate::error::{Exit, Failure};

/// Maximum size of all collected files together, before compression.
const MAX_TOTAL_BYTES: usize = 256 << 20;

/// Something that the bundle lacks.
#[derive(Debug, Serialize)]
pub(super) struct Missing {
    pub(super) item: String,
    pub(super) reason: String,
}

/// A bundle that is being written.
pub(super) struct Archive {
    path: PathBuf,
    /// The directory that holds all entries.
    root: String,
    tar: tar::Builder<GzEncoder<File>>,
    remaining_bytes: usize,
    collected: Vec<String>,
    missing: Vec<Missing>,
    /// The first write error. Nothing is written after it.
    error: Option<io::Error>,
}

impl Archive {
    /// Creates the file. An existing one is never reused, because it could have a wider mode.
    pub(super) fn create(path: &Path, root: String) -> Result<Self, Failure> {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(OWNER_ONLY)
            .open(path);
        let file = file.map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => {
                Failure::new(Exit::Conflict, format!("{} already exists", path.display()))
                    .help("remove it, or specify another file")
            }
            _ => write_failure(path, &error),
        })?;
        Ok(Self {
            path: path.to_owned(),
            root,
            tar: tar::Builder::new(GzEncoder::new(file, Compression::fast())),
            remaining_bytes: MAX_TOTAL_BYTES,
            collected: Vec::new(),
            missing: Vec::new(),
            error: None,
        })
    }

    /// Adds a file, or records why it could not be collected.
    pub(super) fn add(&mut self, name: &str, content: Result<String, String>) {
        match content.map(|text| redact(&text)) {
            Err(reason) => self.skip(name, &reason),
            Ok(text) if text.len() > self.remaining_bytes => {
                self.skip(name, "the bundle has reached its size limit");
            }
            Ok(text) => {
                let name = redact(name);
                self.remaining_bytes -= text.len();
                self.append(&name, &text);
                self.collected.push(name);
            }
        }
    }

    pub(super) fn skip(&mut self, item: &str, reason: &str) {
        self.missing.push(Missing {
            item: redact(item),
            reason: redact(reason),
        });
    }

    fn append(&mut self, name: &str, text: &str) {
        if self.error.is_some() {
            return;
        }
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(OWNER_ONLY);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
        self.error = self
            .tar
            .append_data(&mut header, format!("{}/{name}", self.root), text.as_bytes())
            .err();
    }

    /// Adds the manifest, and returns the number of collected files and what is missing. Removes the file if
    /// it could not be written.
    pub(super) fn finish(mut self) -> Result<(usize, Vec<Missing>), Failure> {
        let manifest = serde_json::json!({ "collected": self.collected, "missing": self.missing });
        self.append("manifest.json", &format!("{manifest:#}\n"));
        let written = match self.error {
            Some(error) => Err(error),
            None => self
                .tar
                .into_inner()
                .and_then(GzEncoder::finish)
                .and_then(|file| file.sync_all()),
        };
        if let Err(error) = written {
            let _best_effort = fs::remove_file(&self.path);
            return Err(write_failure(&self.path, &error));
        }
        Ok((self.collected.len(), self.missing))
    }
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot write {}", path.display()))
        .detail(error.to_string())
        .help("specify a file in a writable directory with free space")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_beyond_the_size_limit_is_listed_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        let mut archive = Archive::create(&dir.path().join("bundle.tar.gz"), "root".into()).unwrap();
        archive.remaining_bytes = 10;
        for (name, bytes) in [("first", 6), ("large", 6), ("small", 4)] {
            archive.add(name, Ok("x".repeat(bytes)));
        }
        let (collected, missing) = archive.finish().unwrap();
        assert_eq!(
            (collected, missing.len(), missing[0].item.as_str()),
            (2, 1, "large")
        );
    }
}
