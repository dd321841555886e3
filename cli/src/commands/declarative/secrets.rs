//! The secrets that a file names by path or by variable. No error quotes a secret.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use stor_client::settings::Kind;
use stor_encryption::{DataKey, Passphrase};
use stor_input::{credentials, text};

use super::object::Object;
use super::plan::Change;
use crate::commands::remote::access;

/// The request fields with the secrets that a change needs.
pub(super) fn of(change: &Change<'_>) -> Result<Map<String, Value>, String> {
    let (object, is_new) = (change.wanted, change.current.is_none());
    let mut fields = Map::new();
    if is_new && object.has("encrypted") {
        let secret = if object.kind == Kind::Volume {
            "key"
        } else {
            "passphrase"
        };
        let missing = || {
            object.error(
                "encrypted",
                &format!("it is encrypted; add {secret}_file or {secret}_env"),
            )
        };
        let (field, bytes) = read(object, secret)?.ok_or_else(missing)?;
        let (key, value) = if object.kind == Kind::Volume {
            let wrapped =
                Passphrase::new(&bytes).and_then(|passphrase| DataKey::generate()?.wrap(&passphrase));
            ("wrapped_key", wrapped.map_err(|error| error.to_string()))
        } else {
            let passphrase = credentials::passphrase(&bytes);
            ("passphrase", passphrase.map_err(|error| error.to_string()))
        };
        fields.insert(
            key.into(),
            value
                .map_err(|error| object.error(&field, &format!("{field}: {error}")))?
                .into(),
        );
    }
    if object.kind != Kind::Remote || !(is_new || change.has("endpoint") || change.has("proxy")) {
        return Ok(fields);
    }
    if let Some((field, bytes)) = read(object, "credentials")? {
        let text = text::decode(&bytes).map_err(|error| {
            let source =
                path(object, "credentials_file").map_or(field.clone(), |path| path.display().to_string());
            object.error(&field, &format!("cannot read {source}: {error}"))
        })?;
        let key = credentials::AccessKey::parse(&text)
            .map_err(|error| object.error(&field, &format!("{field}: {error}")))?;
        let key = json!({"access_key_id": key.id, "secret_access_key": key.secret, "session_token": key.session_token});
        fields.insert("credentials".into(), key);
    } else if is_new && object.text("url").starts_with("s3:") && !object.has("instance_credentials") {
        return Err(object.error(
            "url",
            "an S3 URL needs credentials_file, credentials_env or instance_credentials",
        ));
    }
    if let Some(path) = path(object, "endpoint_ca_file") {
        let pem = access::read_certificates(&path)
            .map_err(|failure| object.error("endpoint_ca_file", &failure.title))?;
        fields.insert("ca_certificates".into(), pem.into());
    }
    if let Some(path) = path(object, "proxy_file") {
        let url = access::read_proxy(None, Some(&path))
            .map_err(|failure| object.error("proxy_file", &failure.title))?;
        fields.insert("proxy".into(), url.into());
    }
    Ok(fields)
}

/// A relative path starts at the directory of the file that gives it.
fn path(object: &Object, field: &str) -> Option<PathBuf> {
    let directory = object.file.parent().unwrap_or(Path::new(""));
    object.has(field).then(|| directory.join(object.text(field)))
}

/// Returns the field that names a secret, and the secret. Errors omit the field's value, which may be the secret
/// itself, given by mistake.
fn read(object: &Object, secret: &str) -> Result<Option<(String, Vec<u8>)>, String> {
    let (file, variable) = (format!("{secret}_file"), format!("{secret}_env"));
    if let Some(path) = path(object, &file) {
        let bytes = std::fs::File::open(path).and_then(text::read_bytes);
        let bytes = bytes.map_err(|error| object.error(&file, &format!("cannot read {file}: {error}")))?;
        return Ok(Some((file, bytes)));
    }
    if !object.has(&variable) {
        return Ok(None);
    }
    match std::env::var_os(object.text(&variable)) {
        Some(value) => Ok(Some((variable, value.into_encoded_bytes()))),
        None => Err(object.error(
            &variable,
            &format!("the variable that {variable} names is not set"),
        )),
    }
}
