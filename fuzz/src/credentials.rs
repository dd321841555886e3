//! Fuzz entry for files with an S3 access key or a passphrase.

use stor_input::credentials::{AccessKey, passphrase};

pub(crate) fn file(input: &[u8]) {
    let text = stor_input::text::decode(input);
    if let Ok(key) = AccessKey::parse(&text) {
        let json = serde_json::json!({
            "AccessKeyId": key.id,
            "SecretAccessKey": key.secret,
            "SessionToken": key.session_token,
        });
        // Escaping can take the JSON form over the size limit.
        if input.len() < 16 << 10 {
            assert_eq!(AccessKey::parse(&json.to_string()), Ok(key));
        }
    }
    if let Ok(found) = passphrase(&text) {
        assert_eq!(passphrase(&format!("\u{feff}{found}\r\n")), Ok(found));
    }
}
