//! Files with an S3 access key or a passphrase, as providers and tools write them.
//!
//! Guarantees: errors contain no part of the input, and a file with several keys is rejected unless one of them
//! is in the profile `default`.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;
use thiserror::Error;

/// Largest credentials file, in bytes.
const MAX_BYTES: usize = 64 << 10;
const DEFAULT_PROFILE: &str = "default";

/// An S3 access key. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessKey {
    /// The access key ID.
    pub id: String,
    /// The secret access key.
    pub secret: String,
    /// The session token of temporary credentials.
    pub session_token: Option<String>,
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// Why a file holds no usable access key or passphrase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum InvalidSecret {
    /// There is only white space.
    #[error("it is empty")]
    Empty,
    /// The file is too large to be a credentials file.
    #[error("it is larger than 64 KiB")]
    TooLarge,
    /// The file starts like JSON, but is not.
    #[error("it is not valid JSON at line {0}")]
    Json(usize),
    /// A quoted value does not end.
    #[error("line {0} has no closing quote")]
    Quote(usize),
    /// The access key ID is missing.
    #[error("it has no access key ID")]
    NoId,
    /// The secret access key is missing.
    #[error("it has no secret access key")]
    NoSecret,
    /// The file does not say which key applies.
    #[error("it has several access keys, and not exactly one of them is in the profile [default]")]
    Ambiguous,
    /// A value cannot be part of a signed request.
    #[error("a key contains a control character, or the access key ID contains a space or is not ASCII")]
    Character,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Id,
    Secret,
    SessionToken,
}

impl Part {
    /// Recognizes the names of the AWS tools, MinIO, rclone and s3cmd, in any letter case and with any separators.
    fn named(name: &str) -> Option<Self> {
        let mut name = name.to_ascii_lowercase();
        name.retain(|c| c.is_ascii_alphanumeric());
        match name.trim_start_matches("aws").trim_start_matches("minio") {
            "accesskeyid" | "accesskey" | "rootuser" => Some(Self::Id),
            "secretaccesskey" | "secretkey" | "rootpassword" => Some(Self::Secret),
            "sessiontoken" | "securitytoken" => Some(Self::SessionToken),
            _ => None,
        }
    }
}

/// The values of each INI section or JSON object that has any, by its name.
#[derive(Default)]
struct Profiles<'a>(BTreeMap<&'a str, BTreeMap<Part, &'a str>>);

impl<'a> Profiles<'a> {
    fn add(&mut self, profile: &'a str, part: Part, value: &'a str) -> Result<(), InvalidSecret> {
        if value.is_empty() {
            return Ok(());
        }
        match self.0.entry(profile).or_default().insert(part, value) {
            Some(earlier) if earlier != value => Err(InvalidSecret::Ambiguous),
            _ => Ok(()),
        }
    }

    fn add_json(&mut self, profile: &'a str, value: &'a Value) -> Result<(), InvalidSecret> {
        for item in value.as_array().into_iter().flatten() {
            self.add_json(profile, item)?;
        }
        for (name, value) in value.as_object().into_iter().flatten() {
            match (Part::named(name), value.as_str()) {
                (Some(part), Some(text)) => self.add(profile, part, text)?,
                _ => self.add_json(name, value)?,
            }
        }
        Ok(())
    }

    /// Reads an INI file or shell variables.
    fn add_assignments(&mut self, text: &'a str) -> Result<(), InvalidSecret> {
        let mut profile = DEFAULT_PROFILE;
        for (number, line) in lines(text) {
            if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
                profile = section.trim().trim_start_matches("profile ").trim();
            } else if let Some((part, value)) = assignment(line) {
                self.add(profile, part, unquote(value).ok_or(InvalidSecret::Quote(number))?)?;
            }
        }
        Ok(())
    }

    /// Reads `KEY:SECRET`, or the CSV file of the AWS console.
    fn add_columns(&mut self, text: &'a str) -> Result<(), InvalidSecret> {
        let mut rows = lines(text).map(|(_, line)| line).peekable();
        let first = rows.next().unwrap_or_default();
        if let Some((id, secret)) = first.split_once(':').filter(|_| rows.peek().is_none())
            && !id.contains('=')
            && !secret.starts_with("//")
        {
            self.add(DEFAULT_PROFILE, Part::Id, id.trim())?;
            return self.add(DEFAULT_PROFILE, Part::Secret, secret.trim());
        }
        let columns: Vec<_> = first.split(',').map(Part::named).collect();
        for (part, value) in rows.flat_map(|row| columns.iter().zip(row.split(','))) {
            if let Some(part) = part {
                self.add(DEFAULT_PROFILE, *part, value.trim().trim_matches('"'))?;
            }
        }
        Ok(())
    }

    fn select(&self) -> Result<AccessKey, InvalidSecret> {
        let parts = match self.0.get(DEFAULT_PROFILE) {
            Some(parts) => parts,
            None if self.0.len() > 1 => return Err(InvalidSecret::Ambiguous),
            None => self.0.values().next().ok_or(InvalidSecret::NoId)?,
        };
        let get = |part| parts.get(&part).copied();
        let (id, secret) = (get(Part::Id), get(Part::Secret));
        AccessKey::new(
            id.unwrap_or_default(),
            secret.unwrap_or_default(),
            get(Part::SessionToken),
        )
    }
}

/// The trimmed lines that are neither empty nor comments, with their numbers.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let numbered = (1..).zip(text.lines().map(str::trim));
    numbered.filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', ';']))
}

/// Splits `NAME=VALUE` or `NAME: VALUE`, if the name is that of a part.
fn assignment(line: &str) -> Option<(Part, &str)> {
    let (name, rest) = line.split_at(line.find(['=', ':'])?);
    let value = rest.strip_prefix('=').or_else(|| rest.strip_prefix(": "))?;
    let name = ["export", "set"]
        .iter()
        .find_map(|word| name.strip_prefix(word))
        .unwrap_or(name);
    Some((Part::named(name)?, value.trim()))
}

/// Removes quotes and a trailing comment. Returns `None` if the closing quote is missing.
fn unquote(value: &str) -> Option<&str> {
    for quote in ['"', '\''] {
        if let Some(rest) = value.strip_prefix(quote) {
            return rest.split_once(quote).map(|(inner, _)| inner);
        }
    }
    let end = [" #", "\t#", " ;"]
        .iter()
        .filter_map(|comment| value.find(comment))
        .min();
    Some(value.split_at(end.unwrap_or(value.len())).0.trim_end())
}

impl AccessKey {
    /// Trims and checks the parts of a key. An empty session token counts as none.
    pub fn new(id: &str, secret: &str, session_token: Option<&str>) -> Result<Self, InvalidSecret> {
        let (id, secret, token) = (id.trim(), secret.trim(), session_token.unwrap_or_default().trim());
        if id.is_empty() {
            return Err(InvalidSecret::NoId);
        }
        if secret.is_empty() {
            return Err(InvalidSecret::NoSecret);
        }
        let has_control = [secret, token].iter().any(|part| part.contains(char::is_control));
        if has_control || !id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(InvalidSecret::Character);
        }
        Ok(Self {
            id: id.to_owned(),
            secret: secret.to_owned(),
            session_token: (!token.is_empty()).then(|| token.to_owned()),
        })
    }

    /// Parses an AWS credentials file, `AWS_ACCESS_KEY_ID=…` lines, the JSON of AWS or MinIO, the CSV file of AWS,
    /// or `KEY:SECRET`.
    pub fn parse(text: &str) -> Result<Self, InvalidSecret> {
        if text.len() > MAX_BYTES {
            return Err(InvalidSecret::TooLarge);
        }
        let text = text.trim_start_matches('\u{feff}');
        if text.trim().is_empty() {
            return Err(InvalidSecret::Empty);
        }
        let json: Value;
        let mut profiles = Profiles::default();
        if text.trim_start().starts_with('{') {
            // The message of the JSON parser could quote the input.
            json = serde_json::from_str(text).map_err(|error| InvalidSecret::Json(error.line()))?;
            profiles.add_json(DEFAULT_PROFILE, &json)?;
        } else {
            profiles.add_assignments(text)?;
            if profiles.0.is_empty() {
                profiles.add_columns(text)?;
            }
        }
        profiles.select()
    }
}

/// The passphrase of a backup repository, from the bytes of its file: the text without the byte-order mark and the
/// trailing line breaks. Spaces count.
///
/// This is a key format, described in `docs/reference/backup-format.md`. Any bytes are accepted, and a change of
/// any guess below would lock the repositories whose file depends on it.
pub fn passphrase(bytes: &[u8]) -> Result<String, InvalidSecret> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // Without a mark, UTF-16 shows in the zero byte of its first ASCII character.
        [1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => match str::from_utf8(rest) {
            Ok(text) => text.to_owned(),
            Err(_) => rest.iter().copied().map(char::from).collect(),
        },
    };
    let passphrase = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    if passphrase.trim().is_empty() {
        return Err(InvalidSecret::Empty);
    }
    Ok(passphrase.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// `@1` is the ID, `@2` the secret and `@3` the session token.
    const FORMS: [&str; 14] = [
        "[other]\naws_access_key_id=a\naws_secret_access_key=b\n\n[default]\naws_access_key_id = @1\naws_secret_access_key = @2",
        "[default]\nregion = eu\n[profile backup]\n; old\naws_access_key_id=@1 # new\naws_secret_access_key=@2\naws_session_token=@3",
        "[s3]\ntype = s3\nendpoint = http://localhost:9000\naccess_key_id = @1\nsecret_access_key = @2",
        "AWS_ACCESS_KEY_ID=@1\nAWS_SECRET_ACCESS_KEY=@2\nAWS_SESSION_TOKEN=",
        "#!/bin/sh\nexport AWS_ACCESS_KEY_ID=\"@1\"\nexport AWS_SECRET_ACCESS_KEY='@2';\n export AWS_SESSION_TOKEN=@3",
        "MINIO_ROOT_USER=@1\nMINIO_ROOT_PASSWORD=@2",
        "Access Key: @1\nSecret Key: @2\nExpiration: no-expiry",
        r#"{"url":"http://localhost:9001","accessKey":"@1","secretKey":"@2","api":"s3v4","path":"auto"}"#,
        "{\n \"AccessKey\": {\"UserName\": \"ann\", \"AccessKeyId\": \"@1\", \"SecretAccessKey\": \"@2\"}\n}",
        r#"{"Credentials": {"AccessKeyId": "@1", "SecretAccessKey": "@2", "SessionToken": "@3"}}"#,
        r#"{"aliases": {"local": {"accessKey": "", "secretKey": ""}, "a": {"accessKey": "@1", "secretKey": "@2"}}}"#,
        "Access key ID,Secret access key\n@1,@2",
        "@1:@2",
        "# backups\n @1:@2 \n",
    ];

    #[test]
    fn unusable_files_are_rejected_with_the_cause() {
        use InvalidSecret::{Ambiguous, Character, Empty, Json, NoId, NoSecret, Quote, TooLarge};
        for (text, error) in [
            ("\u{feff} \r\n", Empty),
            (&"x".repeat(MAX_BYTES + 1), TooLarge),
            ("{\n\"accessKey\": a}", Json(2)),
            ("\nAWS_ACCESS_KEY_ID=\"a", Quote(2)),
            ("hunter2", NoId),
            ("https://example.com", NoId),
            ("AWS_SECRET_ACCESS_KEY=a:b", NoId),
            ("AWS_ACCESS_KEY_ID=a", NoSecret),
            ("a:", NoSecret),
            ("[default]\naccess_key=a\n[b]\nsecret_key=b", NoSecret),
            (
                "[a]\naccess_key=a\nsecret_key=a\n[b]\naccess_key=b\nsecret_key=b",
                Ambiguous,
            ),
            ("access_key=a\nsecret_key=a\naccess_key=b", Ambiguous),
            ("a b:c", Character),
            (r#"{"accessKey": "a", "secretKey": "b\nc"}"#, Character),
        ] {
            assert_eq!(AccessKey::parse(text), Err(error), "{text:.80}");
        }
    }

    #[test]
    fn a_passphrase_keeps_its_spaces() {
        for text in [" a b ", " a b \n", "\u{feff} a b \r\n"] {
            assert_eq!(passphrase(text.as_bytes()).unwrap(), " a b ");
        }
        assert_eq!(passphrase("\u{feff}\n".as_bytes()), Err(InvalidSecret::Empty));
    }

    /// Never change an expected value: repositories are encrypted with it.
    #[test]
    fn the_bytes_of_a_passphrase_file_keep_their_meaning() {
        for (bytes, expected) in [
            (&b"\x9c\x00\xff\x80\r\x01\n"[..], "\u{9c}\0\u{ff}\u{80}\r\u{1}"),
            (b"Gr\xf6\xdfe\r\n", "Größe"),
            (b"\xef\xbb\xbf\xc3\xb6\xff", "\u{c3}\u{b6}\u{ff}"),
            (b"a\0\xf6\0\r\0\n\0", "aö"),
            (b"\0a\0\xf6\0\n", "aö"),
            (b"\xff\xfe\xf6\0a\0", "öa"),
            (b"\xfe\xff\0\xf6\0a", "öa"),
            // Binary data that looks like UTF-16, with an unpaired surrogate and an odd length.
            (b"\x41\x00\x00\xd8\x34\x12\x99", "A\u{fffd}\u{1234}"),
        ] {
            assert_eq!(passphrase(bytes).unwrap(), expected);
        }
    }

    proptest! {
        #![proptest_config(crate::tests::seeded())]

        #[test]
        fn every_form_gives_the_same_key(
            id in "[A-Za-z0-9]{3,20}",
            secret in "[A-Za-z0-9+][A-Za-z0-9/+=:#]{7,40}",
            token in "[A-Za-z0-9/+]{1,60}={0,2}",
            mark in "\u{feff}?",
            newline in "\r?\n",
        ) {
            for form in FORMS {
                let text = format!("{mark}{form}\n").replace('\n', &newline);
                let text = text.replace("@1", &id).replace("@2", &secret).replace("@3", &token);
                let expected = AccessKey::new(&id, &secret, form.contains("@3").then_some(&token)).unwrap();
                prop_assert_eq!(AccessKey::parse(&text), Ok(expected), "{}", text);
            }
        }

        #[test]
        fn a_damaged_file_is_never_quoted(form in prop::sample::select(&FORMS[..]), at in 0..200_usize, noise in "\\PC{0,4}") {
            let mut text = form.replace("@1", "ZZZZ").replace("@2", "ZZZZZZZZ");
            text.insert_str(at % text.len(), &noise);
            let result = AccessKey::parse(&text);
            let shown = format!("{result:?} {:?}", result.as_ref().map_err(ToString::to_string));
            prop_assert!(!shown.contains('Z'));
        }
    }
}
