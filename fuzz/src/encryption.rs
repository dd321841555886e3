//! Fuzz entry for wrapped keys and key files.

use stor_encryption::{DataKey, Passphrase, WrappedKey};

pub(crate) fn wrapped_key(input: &[u8]) {
    if let Ok(text) = str::from_utf8(input) {
        if let Ok(wrapped) = text.parse::<WrappedKey>() {
            assert_eq!(wrapped.to_string(), text);
        }
        if let Ok(key) = DataKey::from_exposed(text) {
            assert_eq!(*key.expose(), text);
        }
    }
    let passphrase = Passphrase::new(input).ok();
    if input.is_ascii() && input.len() < Passphrase::MAX_BYTES / 2 {
        let edited = ["\u{feff}".as_bytes(), input, b"\r\n"].concat();
        assert_eq!(Passphrase::new(&edited).ok(), passphrase);
    }
}
