//! The key directory: its files are candidates for the key of every encrypted volume.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use stor_encryption::{Error, Passphrase};

/// Files that are tried for one volume. Each costs a key derivation of about 0.1 s.
pub(super) const MAX_CANDIDATES: usize = 64;
/// Entries that are listed, in case the setting names the wrong directory.
const MAX_ENTRIES: usize = 10_000;

/// Identifies the content of a file without holding it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct FileVersion {
    pub(super) path: PathBuf,
    inode: u64,
    size: u64,
    changed: (i64, i64),
}

/// The content of the key directory.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The most likely key comes first.
    pub(super) candidates: Vec<(FileVersion, Passphrase)>,
    /// Why the first unusable file is unusable.
    pub(super) unusable: Option<String>,
    /// There are more than [`MAX_CANDIDATES`] files.
    pub(super) is_truncated: bool,
}

/// Reads the regular files of `dir`, following links and ignoring hidden names. The files named after `volume`
/// come first, and then `last_match`. Blocks.
pub(super) fn read(dir: &Path, volume: &str, last_match: Option<PathBuf>) -> io::Result<Listing> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Listing::default()),
        entries => entries?,
    };
    let mut paths = vec![dir.join(volume), dir.join(format!("{volume}.key"))];
    paths.extend(last_match.filter(|path| !paths.contains(path)));
    let mut others = Vec::new();
    for entry in entries.take(MAX_ENTRIES) {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") && !paths.contains(&entry.path()) {
            others.push(entry.path());
        }
    }
    others.sort();
    // Opening a FIFO would block.
    let mut files = paths.into_iter().chain(others).filter_map(|path| {
        let metadata = fs::metadata(&path).ok().filter(fs::Metadata::is_file)?;
        Some(FileVersion {
            path,
            inode: metadata.ino(),
            size: metadata.size(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    });
    let mut listing = Listing::default();
    for file in files.by_ref().take(MAX_CANDIDATES) {
        let problem = match Passphrase::read(&file.path) {
            Ok(passphrase) => {
                listing.candidates.push((file, passphrase));
                continue;
            }
            Err(Error::Read { source, .. }) => source.to_string(),
            Err(error) => error.to_string(),
        };
        listing
            .unusable
            .get_or_insert_with(|| format!("{}: {problem}", file.path.display()));
    }
    listing.is_truncated = files.next().is_some();
    Ok(listing)
}
