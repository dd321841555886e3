//! Fuzz entry for files with an S3 access key or a passphrase, and for the settings of targets.

use stor_api::objects::TargetProtocol;
use stor_cluster::target_input as target;
use stor_input::credentials::{AccessKey, passphrase};

pub(crate) fn file(input: &[u8]) {
    let text = stor_input::text::decode(input).unwrap_or_else(|_| String::from_utf8_lossy(input));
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
    for protocol in [TargetProtocol::Iscsi, TargetProtocol::NvmeTcp] {
        if let Ok(secret) = target::secret(protocol, &text) {
            assert_eq!(target::secret(protocol, &secret.0), Ok(secret));
        }
        if let Ok(name) = target::initiator(protocol, &text) {
            assert_eq!(target::initiator(protocol, &name), Ok(name));
        }
    }
    if let Ok(address) = target::address(&text) {
        assert_eq!(target::address(&address.to_string()), Ok(address));
    }
    if let Ok(found) = passphrase(input) {
        assert_eq!(passphrase(format!("\u{feff}{found}\r\n").as_bytes()), Ok(found));
    }
}
