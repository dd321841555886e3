//! Volume encryption: AES-256-XTS with a random data key, which is wrapped with a passphrase.
//!
//! `docs/reference/encryption-format.md` specifies the format. Every primitive comes from a library.
//! No error and no `Debug` output contains a key.
//!
//! The public items are not generic, so the cipher is compiled with this crate's optimization level.

mod cipher;
mod data_key;
mod passphrase;
#[cfg(test)]
mod tests;
mod wrapped_key;

use std::io;
use std::path::PathBuf;

pub use cipher::Cipher;
pub use data_key::DataKey;
pub use passphrase::Passphrase;
pub use wrapped_key::WrappedKey;

/// The result of an operation on keys.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a key could not be read, created or unwrapped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A key file could not be read.
    #[error("cannot read the key file {}", path.display())]
    Read {
        /// The key file.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The passphrase has no bytes besides a byte-order mark and line breaks.
    #[error("the key is empty")]
    Empty,
    /// The passphrase exceeds [`Passphrase::MAX_BYTES`].
    #[error("the key is larger than {} KiB", Passphrase::MAX_BYTES >> 10)]
    TooLarge,
    /// The passphrase does not unwrap the data key.
    #[error("the key is wrong")]
    WrongKey,
    /// A later release wrote the wrapped key.
    #[error("the wrapped key has format {0}, but this release supports format 1")]
    UnsupportedFormat(u32),
    /// A wrapped key or an encoded data key is malformed, or its parameters exceed the limits.
    #[error("the stored key is malformed")]
    Malformed,
    /// The operating system returned no random bytes, or a library rejected its input.
    #[error("cannot generate or wrap a key")]
    Crypto,
}
