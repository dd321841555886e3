//! The options that say how to reach a bucket, and the secrets in the files that they name.
//!
//! Secrets come from files or variables, never from arguments, which other users can see.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use stor_api::objects::{AccessKey, RemoteSpec, Secret};
use stor_input::{credentials, text};

use crate::error::{Exit, Failure};

const CREDENTIALS_HELP: &str = "use an AWS credentials file, the JSON file of AWS or MinIO, the lines \
                                AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…, or KEY:SECRET";

/// The options of `remote create`, and of the commands that read a remote without a cluster.
#[derive(Debug, Args)]
#[group(id = "access")]
pub(crate) struct AccessArgs {
    /// URL of an S3-compatible service [default: Amazon S3]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// S3 region [default: us-east-1]
    #[arg(long)]
    region: Option<String>,
    /// File with the S3 access key [default: the variables `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    credentials_file: Option<PathBuf>,
    /// Get the S3 credentials from the metadata service of the cloud instance
    #[arg(long, conflicts_with = "credentials_file")]
    instance_credentials: bool,
    /// File with the passphrase that encrypts the backups
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    passphrase_file: Option<PathBuf>,
    /// CA bundle for the certificate of the endpoint [default: the system's]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) endpoint_ca_file: Option<PathBuf>,
    /// HTTP proxy for the requests to S3, as `http://HOST:PORT`
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
    /// File with the URL of a proxy that needs a password, as `http://USER:PASSWORD@HOST:PORT`
    #[arg(long, value_name = "FILE", conflicts_with = "proxy", value_hint = ValueHint::FilePath)]
    proxy_file: Option<PathBuf>,
    /// Put the bucket into the host name of requests instead of their path
    #[arg(long)]
    virtual_hosted: bool,
}

impl AccessArgs {
    /// Reads the files, and describes the remote at `url`.
    pub(crate) fn read(&self, url: &str) -> Result<RemoteSpec, Failure> {
        let mut spec = RemoteSpec {
            url: url.trim().to_owned(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            proxy: read_proxy(self.proxy.as_deref(), self.proxy_file.as_deref())?,
            virtual_hosted: self.virtual_hosted,
            instance_credentials: self.instance_credentials,
            ..RemoteSpec::default()
        };
        let is_s3 = spec.url.to_ascii_lowercase().starts_with("s3://");
        spec.credentials = match &self.credentials_file {
            Some(path) => Some(read_credentials(path)?),
            None if is_s3 && !self.instance_credentials => Some(credentials_from_variables()?),
            None => None,
        };
        spec.passphrase = self.passphrase_file.as_deref().map(read_passphrase).transpose()?;
        spec.ca_certificates = self
            .endpoint_ca_file
            .as_deref()
            .map(read_certificates)
            .transpose()?;
        Ok(spec)
    }
}

fn unusable(what: &str, path: &Path, reason: impl std::fmt::Display) -> Failure {
    Failure::new(
        Exit::Usage,
        format!("cannot use the {what} file {}: {reason}", path.display()),
    )
}

pub(super) fn read_credentials(path: &Path) -> Result<AccessKey, Failure> {
    let text = read_secret_file("--credentials-file", path)?;
    let key = credentials::AccessKey::parse(&text)
        .map_err(|error| unusable("credentials", path, error).help(CREDENTIALS_HELP))?;
    Ok(to_request(key))
}

/// Reads the text file that `flag` names.
pub(crate) fn read_secret_file(flag: &str, path: &Path) -> Result<String, Failure> {
    let bytes = read_secret_bytes(flag, path)?;
    let text = text::decode(&bytes)
        .map_err(|error| Failure::new(Exit::Usage, format!("cannot read {}: {error}", path.display())))?;
    Ok(text.into_owned())
}

fn read_secret_bytes(flag: &str, path: &Path) -> Result<Vec<u8>, Failure> {
    File::open(path)
        .and_then(text::read_bytes)
        .map_err(|error| unreadable(flag, &error))
}

/// The message omits the path: it may be the secret itself, given by mistake.
fn unreadable(flag: &str, error: &std::io::Error) -> Failure {
    Failure::new(Exit::Usage, format!("cannot read the file of {flag}: {error}")).help(format!(
        "give {flag} the path of a file; /dev/stdin reads standard input"
    ))
}

fn credentials_from_variables() -> Result<AccessKey, Failure> {
    let [id, secret, token] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"]
        .map(|name| std::env::var(name).unwrap_or_default());
    let key = credentials::AccessKey::new(&id, &secret, Some(&token)).map_err(|error| {
        Failure::new(Exit::Usage, "an S3 URL needs credentials")
            .detail(format!("cannot use the environment: {error}"))
            .help("pass --credentials-file FILE, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
    })?;
    Ok(to_request(key))
}

fn to_request(key: credentials::AccessKey) -> AccessKey {
    AccessKey {
        access_key_id: Secret(key.id),
        secret_access_key: Secret(key.secret),
        session_token: key.session_token.map(Secret),
    }
}

pub(super) fn read_passphrase(path: &Path) -> Result<Secret, Failure> {
    let bytes = read_secret_bytes("--passphrase-file", path)?;
    let passphrase = credentials::passphrase(&bytes).map_err(|error| {
        unusable("passphrase", path, error).help("write the passphrase on its first line")
    })?;
    Ok(Secret(passphrase))
}

/// The URL of `--proxy`, or the one in `--proxy-file`.
pub(crate) fn read_proxy(url: Option<&str>, file: Option<&Path>) -> Result<Option<String>, Failure> {
    let Some(path) = file else {
        return Ok(url.map(str::to_owned));
    };
    let text = read_secret_file("--proxy-file", path)?;
    match text.trim() {
        "" => Err(unusable("proxy", path, "it is empty").help("write the URL of the proxy into it")),
        url => Ok(Some(url.to_owned())),
    }
}

/// Reads the certificates of a PEM file. Anything else in it, such as a private key, is left out.
pub(crate) fn read_certificates(path: &Path) -> Result<String, Failure> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const CONVERT: &str = "convert a DER file with `openssl x509 -inform der -in FILE`";
    const END: &str = "-----END CERTIFICATE-----";
    let bytes = File::open(path)
        .and_then(text::read_bytes)
        .map_err(|error| unusable("CA", path, error))?;
    let text = text::decode(&bytes).map_err(|error| unusable("CA", path, error).help(CONVERT))?;
    let bodies = text.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
    let lines: Vec<&str> = bodies
        .flat_map(|(body, _)| [BEGIN].into_iter().chain(body.split_whitespace()).chain([END]))
        .collect();
    if lines.is_empty() {
        return Err(unusable("CA", path, "it has no PEM certificate").help(CONVERT));
    }
    Ok(lines.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_certificates_are_taken_from_a_ca_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let key = "-----BEGIN PRIVATE KEY-----\nKKKK\n-----END PRIVATE KEY-----\n";
        std::fs::write(&file, key).unwrap();
        assert_eq!(read_certificates(file.path()).unwrap_err().exit, Exit::Usage);
        let pem = "-----BEGIN CERTIFICATE-----\nAAAA\nBB==\n-----END CERTIFICATE-----\n";
        std::fs::write(&file, format!("{key}{pem}").replace('\n', "\r\n  ")).unwrap();
        assert_eq!(read_certificates(file.path()).unwrap(), pem);
    }

    #[test]
    fn only_a_passphrase_file_may_be_binary() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path();
        std::fs::write(path, b"id:\xf6\x00\n").unwrap();
        assert_eq!(read_passphrase(path).unwrap().0, "id:ö\0");
        for failure in [
            read_credentials(path).unwrap_err(),
            read_proxy(None, Some(path)).unwrap_err(),
            read_certificates(path).unwrap_err(),
        ] {
            let expected = format!("{}: it is not text in UTF-8", path.display());
            assert!(failure.title.contains(&expected), "{}", failure.title);
        }
    }

    #[test]
    fn a_secret_in_place_of_a_path_is_not_shown() {
        let path = Path::new("id:hunter2");
        for failure in [
            read_credentials(path).unwrap_err(),
            read_passphrase(path).unwrap_err(),
            read_proxy(None, Some(path)).unwrap_err(),
        ] {
            assert!(!failure.render().contains("hunter2"));
        }
    }
}
