//! Fuzz entry for the names and sizes that users type and API clients send.

use stor_api::name::{self, Kind};
use stor_api::size;

/// Maximum length of an error message in bytes, in addition to 8 bytes for each byte of the input.
const MAX_ERROR_BYTES: usize = 1 << 10;

pub(crate) fn sizes_and_names(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    match size::parse(&text) {
        Ok(bytes) => {
            let formatted = size::format(bytes);
            assert!(
                !formatted.is_empty() && formatted.len() < 32,
                "{bytes} is formatted as {formatted}"
            );
            if let Err(error) = size::check_volume(bytes) {
                assert_bounded(&error.to_string(), input);
            }
        }
        Err(error) => assert_bounded(&error.to_string(), input),
    }
    let decoded = stor_input::text::decode(input).unwrap_or_else(|_| text.clone());
    assert!(!stor_input::text::printable(&decoded).contains(char::is_control));
    let errors = [
        stor_input::duration::seconds(&decoded).err(),
        stor_input::address::peer(&decoded).err(),
        stor_input::address::nbd(&decoded).err(),
        stor_input::property::parse_list(&decoded).err(),
    ];
    for error in errors.into_iter().flatten() {
        assert_bounded(&error.to_string(), input);
    }
    for kind in [Kind::Node, Kind::Pool, Kind::Class, Kind::Volume] {
        match name::check(kind, &text) {
            Ok(()) => assert!(
                text.is_ascii() && !text.is_empty(),
                "{text:?} was accepted as a name"
            ),
            Err(error) => assert_bounded(&error.to_string(), input),
        }
    }
    if let Err(error) = name::check_tags(&text.split(' ').map(str::to_owned).collect::<Vec<_>>()) {
        assert_bounded(&error.to_string(), input);
    }
}

fn assert_bounded(message: &str, input: &[u8]) {
    assert!(
        message.len() <= MAX_ERROR_BYTES + 8 * input.len(),
        "the error message is too long: {} bytes",
        message.len()
    );
}
