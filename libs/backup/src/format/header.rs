//! The repository file: the format version, the ID and the wrapped master key.

use argon2::{Algorithm, Argon2, Params, Version};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::keys::{self, Keys};
use crate::error::{Error, ErrorKind, Result};
use crate::settings::Secret;

pub(crate) const MAX_BYTES: u64 = 16 << 10;
const FORMAT: u64 = 1;
const KDF: &str = "argon2id";
const MEMORY_KIB: u32 = 32 << 10;
const ITERATIONS: u32 = 3;
/// The limits keep a forged file from exhausting the reader.
const MAX_MEMORY_KIB: u32 = 128 << 10;
const MAX_ITERATIONS: u32 = 16;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    format: u64,
    /// Nil in a repository that release 0.2.0 initialized.
    #[serde(default)]
    pub(crate) id: Uuid,
    encryption: Option<Encryption>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Encryption {
    kdf: String,
    memory_kib: u32,
    iterations: u32,
    salt: String,
    wrapped_key: String,
}

fn damaged() -> Error {
    Error::damaged("stor-repository.json is not a valid repository file")
        .with_remedy("check the URL, or restore the file from a copy")
}

impl Encryption {
    fn wrap(master: Vec<u8>, passphrase: &Secret) -> Result<Self> {
        let mut encryption = Self {
            kdf: KDF.to_owned(),
            memory_kib: MEMORY_KIB,
            iterations: ITERATIONS,
            salt: hex::encode(keys::random::<16>()?),
            wrapped_key: String::new(),
        };
        encryption.wrapped_key = hex::encode(keys::encrypt(&encryption.wrapping_key(passphrase)?, master)?);
        Ok(encryption)
    }

    fn master_key(&self, passphrase: &Secret) -> Result<Vec<u8>> {
        let wrapped = hex::decode(&self.wrapped_key).map_err(|_| damaged())?;
        keys::decrypt(&self.wrapping_key(passphrase)?, wrapped).ok_or_else(|| {
            Error::new(ErrorKind::Passphrase, "the passphrase is wrong").with_remedy(
                "if it was changed, give a remote the new one with `storctl remote set --passphrase-file`",
            )
        })
    }

    fn wrapping_key(&self, passphrase: &Secret) -> Result<[u8; 32]> {
        let params = Params::new(self.memory_kib, self.iterations, 1, None).map_err(|_| damaged())?;
        let salt = hex::decode(&self.salt).map_err(|_| damaged())?;
        let mut key = [0; 32];
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into(passphrase.0.as_bytes(), &salt, &mut key)
            .map_err(|_| damaged())?;
        Ok(key)
    }
}

impl Header {
    /// Returns the file and the keys for a new repository.
    pub(crate) fn generate(id: Uuid, passphrase: Option<&Secret>) -> Result<(Vec<u8>, Keys)> {
        let mut header = Self {
            format: FORMAT,
            id,
            encryption: None,
        };
        let mut keys = Keys::Plain;
        if let Some(passphrase) = passphrase {
            let master = keys::random::<32>()?;
            header.encryption = Some(Encryption::wrap(master.to_vec(), passphrase)?);
            keys = Keys::derive(&master);
        }
        Ok((serde_json::to_vec_pretty(&header).map_err(Error::local)?, keys))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        // A later format may change every other field.
        #[derive(Deserialize)]
        struct Versioned {
            format: u64,
        }
        let Versioned { format } = serde_json::from_slice(bytes).map_err(|_| damaged())?;
        if format > FORMAT {
            let message =
                format!("the repository has format {format}, but this release supports format {FORMAT}");
            return Err(Error::invalid(message).with_remedy("upgrade Stor"));
        }
        let header: Self = serde_json::from_slice(bytes).map_err(|_| damaged())?;
        let is_supported = |encryption: &Encryption| {
            encryption.kdf == KDF
                && encryption.memory_kib <= MAX_MEMORY_KIB
                && encryption.iterations <= MAX_ITERATIONS
        };
        if format != FORMAT || !header.encryption.iter().all(is_supported) {
            return Err(damaged());
        }
        Ok(header)
    }

    pub(crate) fn unlock(&self, passphrase: Option<&Secret>) -> Result<Keys> {
        let refused = |message| Error::new(ErrorKind::Passphrase, message);
        match (&self.encryption, passphrase) {
            (None, None) => Ok(Keys::Plain),
            (None, Some(_)) => Err(
                refused("a passphrase was given, but the repository is not encrypted")
                    .with_remedy("omit the passphrase, or use a new location for encrypted backups"),
            ),
            (Some(_), None) => Err(refused(
                "the repository is encrypted, but no passphrase was given",
            )),
            (Some(encryption), Some(passphrase)) => Ok(Keys::derive(&encryption.master_key(passphrase)?)),
        }
    }

    /// Returns the file with the same master key under the passphrase `new`, or `None` if it has that passphrase.
    pub(crate) fn rewrap(mut self, old: Option<&Secret>, new: &Secret) -> Result<Option<Vec<u8>>> {
        let Some(encryption) = &self.encryption else {
            return Err(
                Error::new(ErrorKind::Passphrase, "the repository is not encrypted")
                    .with_remedy("create a remote at a new location for encrypted backups"),
            );
        };
        let master = match (encryption.master_key(new), old) {
            (Ok(_), _) => return Ok(None),
            (Err(_), Some(old)) => encryption.master_key(old)?,
            (Err(wrong), None) => return Err(wrong),
        };
        self.encryption = Some(Encryption::wrap(master, new)?);
        serde_json::to_vec_pretty(&self).map(Some).map_err(Error::local)
    }
}
