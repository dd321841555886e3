//! Removal of tokens and private keys from text.
//!
//! Stor does not log secrets. This catches the ones that a person pasted into a property, a comment or a
//! command line.

const REDACTED: &str = "[redacted]";
const TOKEN_PREFIXES: [&str; 2] = ["stor1-", "storapi1-"];
/// Minimum length of a token after its prefix. A shorter match is a name such as `stor1-db`, and cannot reach
/// beyond a token's id.
const MIN_TOKEN_BYTES: usize = 16;
const KEY_MARKER: &str = "PRIVATE KEY-----";
/// Maximum distance between the two markers of a PEM key.
const MAX_KEY_BYTES: usize = 16 << 10;

pub(super) fn redact(text: &str) -> String {
    let without_keys = replace_after(text, KEY_MARKER, key_length);
    TOKEN_PREFIXES.iter().fold(without_keys, |text, prefix| {
        replace_after(&text, prefix, token_length)
    })
}

/// Replaces the secret after each `marker`. `length` measures it, and returns 0 if there is none.
fn replace_after(text: &str, marker: &str, length: fn(&str) -> usize) -> String {
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once(marker) {
        let (secret, after) = after.split_at(length(after));
        result.extend([before, marker, if secret.is_empty() { "" } else { REDACTED }]);
        rest = after;
    }
    result + rest
}

fn token_length(text: &str) -> usize {
    // Not only hexadecimal digits: a token with a typing error is still almost entirely secret.
    let length = text
        .bytes()
        .take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'-')
        .count();
    let digits = text.bytes().take(length).filter(u8::is_ascii_hexdigit).count();
    if digits < MIN_TOKEN_BYTES { 0 } else { length }
}

fn key_length(text: &str) -> usize {
    let (window, _) = text.split_at(text.floor_char_boundary(MAX_KEY_BYTES));
    if let Some((key, _)) = window
        .split_once(KEY_MARKER)
        .filter(|(key, _)| key.contains("-----END"))
    {
        return key.len() + KEY_MARKER.len();
    }
    // A truncated key: Base64 lines, whose ends may be escaped as in JSON.
    let is_key = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=\r\n\\".contains(byte);
    window.bytes().take_while(is_key).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_and_keys_are_removed() {
        for (text, expected) in [
            (
                "é stor1-0011223344556677-8899aabb-ccdd, x",
                "é stor1-[redacted], x",
            ),
            (
                "\"storapi1-0011223344556677-88x9AABB-cc\"",
                "\"storapi1-[redacted]\"",
            ),
            (
                "-----BEGIN EC PRIVATE KEY-----\n10:00 AAAA\n10:00 -----END EC PRIVATE KEY-----\nnext",
                "-----BEGIN EC PRIVATE KEY-----[redacted]\nnext",
            ),
            (
                r#""-----BEGIN PRIVATE KEY-----\nAA+/\nBB", 1"#,
                r#""-----BEGIN PRIVATE KEY-----[redacted]", 1"#,
            ),
        ] {
            assert_eq!(redact(text), expected);
        }
    }

    #[test]
    fn names_and_ids_are_kept() {
        let text = "stor1-db stor1-production-storage-node 0191d5b4-0000-7000-8000-000000000001 stor1-";
        assert_eq!(redact(text), text);
    }
}
