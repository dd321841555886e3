//! `volume import` and `volume export`, which move disk images through the REST API.
//!
//! A thread reads or writes the image and does all hashing and encryption, so that a stalled pipe delays neither
//! the renewal of the transfer nor Ctrl-C.

pub(super) mod export;
pub(super) mod import;
mod qemu_img;
mod session;
mod sink;
mod source;
mod unpack;

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::Serialize;
use stor_api::transfer::Transfer;
use stor_encryption::Cipher;
use stor_input::disk_image::Format;

use crate::error::Failure;
use crate::key_file::KeyFile;

/// Number of chunks that are being sent or received at a time.
const CHUNKS_IN_FLIGHT: usize = 4;

/// The value of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum FormatArg {
    #[value(alias = "img")]
    Raw,
    Qcow2,
    Vmdk,
    #[value(alias = "vpc")]
    Vhd,
    Vhdx,
    Vdi,
    Qed,
}

impl From<FormatArg> for Format {
    fn from(format: FormatArg) -> Self {
        match format {
            FormatArg::Raw => Self::Raw,
            FormatArg::Qcow2 => Self::Qcow2,
            FormatArg::Vmdk => Self::Vmdk,
            FormatArg::Vhd => Self::Vhd,
            FormatArg::Vhdx => Self::Vhdx,
            FormatArg::Vdi => Self::Vdi,
            FormatArg::Qed => Self::Qed,
        }
    }
}

/// Data and its offset in the volume.
struct Chunk {
    offset: u64,
    data: Vec<u8>,
}

/// The result of an import or export.
#[derive(Debug, Serialize)]
struct Summary {
    /// Volume name.
    name: String,
    file: String,
    sector_size: u32,
    size_bytes: u64,
    /// Length of the raw image.
    image_bytes: u64,
    /// The part of the image that is neither holes nor zeroes.
    data_bytes: u64,
    checksum: String,
    /// The snapshot has data that none of its replicas can verify.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    unverified: bool,
}

fn is_pipe(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// A sparse file without a name, which even a killed process does not leave behind.
fn scratch_file(directory: &Path) -> Result<File, Failure> {
    tempfile::tempfile_in(directory).map_err(|error| {
        Failure::failed(format!(
            "cannot create a temporary file in {}: {error}",
            directory.display()
        ))
    })
}

/// `/tmp` is often too small for a disk image.
fn scratch_directory() -> PathBuf {
    std::env::var_os("TMPDIR")
        .filter(|path| !path.is_empty())
        .map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

/// The cipher of the transfer's volume, if a key file is given.
fn cipher(transfer: &Transfer, key_file: Option<&KeyFile>) -> Result<Option<Cipher>, Failure> {
    let object = format!("volume {}", transfer.volume);
    let key = key_file
        .map(|file| file.open(&object, transfer.wrapped_key.as_deref()))
        .transpose()?;
    Ok(key.map(|key| Cipher::new(&key, transfer.sector_size)))
}

/// Starts `work` on another thread, and returns its result when awaited.
fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> impl Future<Output = Result<T, Failure>> {
    let task = tokio::task::spawn_blocking(work);
    async {
        task.await
            .unwrap_or_else(|error| Err(Failure::failed(error.to_string())))
    }
}
