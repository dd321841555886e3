//! The content of a key file or of a Kubernetes Secret.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use zeroize::Zeroizing;

use crate::{Error, Result};

/// A tenant's passphrase or binary key. It is erased from memory when dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Passphrase(Zeroizing<Vec<u8>>);

impl Passphrase {
    /// Largest key file. A larger file is more likely a mistake than a key.
    pub const MAX_BYTES: usize = 8 << 10;

    /// Removes what editors and shells add to a passphrase: a byte-order mark, the UTF-16 encoding that it
    /// announces, and trailing line breaks. Binary keys are treated alike, so nothing has to guess which is which.
    pub fn new(content: &[u8]) -> Result<Self> {
        if content.len() > Self::MAX_BYTES {
            return Err(Error::TooLarge);
        }
        let converted = match content {
            [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes),
            [0xef, 0xbb, 0xbf, rest @ ..] => Some(Zeroizing::new(rest.to_vec())),
            _ => None,
        };
        let mut bytes = converted.unwrap_or_else(|| Zeroizing::new(content.to_vec()));
        while matches!(bytes.last(), Some(b'\r' | b'\n')) {
            bytes.pop();
        }
        if bytes.is_empty() {
            return Err(Error::Empty);
        }
        Ok(Self(bytes))
    }

    /// Reads a key file, which may be a pipe.
    pub fn read(path: &Path) -> Result<Self> {
        let mut content = Zeroizing::new(Vec::with_capacity(Self::MAX_BYTES + 2));
        File::open(path)
            .and_then(|file| file.take(Self::MAX_BYTES as u64 + 1).read_to_end(&mut content))
            .map_err(|source| Error::Read {
                path: path.to_owned(),
                source,
            })?;
        Self::new(&content)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Converts valid UTF-16 to UTF-8.
fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<Zeroizing<Vec<u8>>> {
    let (units, []) = bytes.as_chunks() else {
        return None;
    };
    let mut text = Zeroizing::new(Vec::with_capacity(3 * units.len()));
    for character in char::decode_utf16(units.iter().copied().map(unit)) {
        text.extend(character.ok()?.encode_utf8(&mut [0; 4]).as_bytes());
    }
    Some(text)
}

impl fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}
