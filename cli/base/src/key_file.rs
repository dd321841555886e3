//! Key files of encrypted volumes. Keys are wrapped and unwrapped here, so that none reaches a controller.

use std::path::{Path, PathBuf};

use stor_encryption::{DataKey, Error, Passphrase};
use stor_input::text::printable;

use crate::error::{Exit, Failure};

/// The passphrase or binary key that a file contained.
#[derive(Debug)]
pub struct KeyFile {
    path: PathBuf,
    passphrase: Passphrase,
}

impl KeyFile {
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let passphrase = Passphrase::read(path).map_err(|error| {
            let cause = match error {
                Error::Read { source, .. } => source.to_string(),
                other => other.to_string(),
            };
            Failure::new(
                Exit::Usage,
                format!("cannot use the key file {}: {cause}", path.display()),
            )
            .help("a key file holds a passphrase or random bytes: head -c 32 /dev/urandom | base64 > FILE")
        })?;
        Ok(Self {
            path: path.to_owned(),
            passphrase,
        })
    }

    /// The name to show for the key: `given`, or else that of the file. A pipe has none.
    pub fn name(&self, given: Option<String>) -> Option<String> {
        let is_named =
            self.path.is_file() && !self.path.starts_with("/dev/fd") && self.path != Path::new("/dev/stdin");
        let own = self.path.file_name().filter(|_| is_named);
        given.or_else(|| Some(printable(&own?.to_string_lossy()).into_owned()))
    }

    /// Returns the wrapped form of `key`.
    pub fn wrap(&self, key: &DataKey) -> Result<String, Failure> {
        Ok(key.wrap(&self.passphrase)?)
    }

    /// Returns the data key of `object`, such as `volume db1`. A wrong key has the exit status `Unauthorized`.
    pub fn open(&self, object: &str, wrapped_key: Option<&str>) -> Result<DataKey, Failure> {
        let Some(wrapped_key) = wrapped_key else {
            return Err(Failure::new(Exit::Conflict, format!("{object} is not encrypted"))
                .help("a key file applies only to a volume that was created with --encrypt"));
        };
        DataKey::unwrap(wrapped_key, &self.passphrase).map_err(|error| match error {
            Error::WrongKey => Failure::new(
                Exit::Unauthorized,
                format!("{} is not the key of {object}", self.path.display()),
            )
            .help("a clone, a restored volume and a backup keep the key that their source had at the time"),
            other => Failure::from(other).with_context(object),
        })
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let failure = Self::failed(error.to_string());
        match error {
            Error::UnsupportedFormat(_) => failure.help("upgrade storctl"),
            _ => failure,
        }
    }
}
