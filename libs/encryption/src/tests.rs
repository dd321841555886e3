//! Known answers and seeded properties of the format.

use std::path::Path;

use aes::Aes256;
use aes::cipher::KeyInit as _;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use xts_mode::{Xts128, get_tweak_default};

use crate::{Cipher, DataKey, Error, Passphrase, WrappedKey};

/// The keys of vector 10 of IEEE 1619.
const KEY: &str = "2718281828459045235360287471352662497757247093699959574966967627\
                   3141592653589793238462643383279502884197169399375105820974944592";
/// `KEY` under the passphrase `correct horse`, written with Python's `argon2` and `cryptography`.
const WRAPPED: &str = include_str!("../../../fuzz/corpus/wrapped-key/format-1");

fn key() -> DataKey {
    DataKey::from_exposed(KEY).unwrap()
}

fn passphrase(content: impl AsRef<[u8]>) -> Passphrase {
    Passphrase::new(content.as_ref()).unwrap()
}

#[test]
fn cipher_matches_ieee_1619_vector_10() {
    let mut sector: Vec<u8> = (0..=255).chain(0..=255).collect();
    Cipher::new(&key(), 512).encrypt(0xff * 512, &mut sector);
    assert_eq!(hex::encode(&sector[..16]), "1c3b3a102f770386e4836c99e370cf9b");
    assert_eq!(hex::encode(&sector[496..]), "c4f36ffda9fcea70b9c6e693e148c151");
}

#[test]
fn stored_zeroes_read_as_zeroes_and_written_zeroes_are_encrypted() {
    let cipher = Cipher::new(&key(), 512);
    let mut data = [0; 1536];
    cipher.encrypt(512, &mut data[512..1024]);
    assert_ne!(data, [0; 1536]);
    cipher.decrypt(0, &mut data);
    assert_eq!(data, [0; 1536]);
}

#[test]
fn key_of_format_1_opens() {
    assert_eq!(
        DataKey::unwrap(WRAPPED, &passphrase("correct horse")).unwrap(),
        key()
    );
}

#[test]
fn only_the_right_passphrase_unwraps() {
    let key = DataKey::generate().unwrap();
    let wrapped = key.wrap(&passphrase("right")).unwrap();
    assert!(wrapped.len() < 1024 && wrapped.bytes().all(|byte| byte.is_ascii_graphic()));
    assert_eq!(DataKey::unwrap(&wrapped, &passphrase("right")).unwrap(), key);
    std::assert_matches!(
        DataKey::unwrap(&wrapped, &passphrase("wrong")),
        Err(Error::WrongKey)
    );
}

#[test]
fn excessive_costs_and_later_formats_are_rejected() {
    for cost in [":131073:1:", ":64:9:", ":64:0:", ":7:1:", ":064:1:", ":+64:1:"] {
        let parsed = WRAPPED.replace(":64:1:", cost).parse::<WrappedKey>();
        assert!(matches!(parsed, Err(Error::Malformed)), "{cost}");
    }
    std::assert_matches!(
        "stor-key:2:x".parse::<WrappedKey>(),
        Err(Error::UnsupportedFormat(2))
    );
}

#[test]
fn editors_do_not_change_a_passphrase() {
    let utf16 = |unit: fn(u16) -> [u8; 2]| {
        "\u{feff}pä ss\r\n"
            .encode_utf16()
            .flat_map(unit)
            .collect::<Vec<_>>()
    };
    for content in ["pä ss\n", "pä ss\r\n", "\u{feff}pä ss", "\u{feff}pä ss\r\n\r\n"] {
        assert_eq!(passphrase(content), passphrase("pä ss"));
    }
    assert_eq!(passphrase(utf16(u16::to_le_bytes)), passphrase("pä ss"));
    assert_eq!(passphrase(utf16(u16::to_be_bytes)), passphrase("pä ss"));
    for binary in [
        &b" a\nb "[..],
        b"\0\x80\xff\0",
        b"\xff\xfe\x01",
        b"\xff\xfe\x00\xd8",
    ] {
        assert_eq!(passphrase(binary).bytes(), binary);
    }
}

#[test]
fn empty_and_oversized_keys_are_rejected() {
    for content in ["", "\n", "\u{feff}\r\n"] {
        std::assert_matches!(Passphrase::new(content.as_bytes()), Err(Error::Empty));
    }
    assert!(Passphrase::new(&[1; Passphrase::MAX_BYTES]).is_ok());
    std::assert_matches!(Passphrase::read(Path::new("/dev/zero")), Err(Error::TooLarge));
}

#[test]
fn debug_output_has_no_key() {
    assert_eq!(
        format!("{:?} {:?}", key(), passphrase("x")),
        "[redacted] [redacted]"
    );
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn wrapped_key_round_trips_and_detects_any_change(
        content in vec(0x20..0xe0_u8, 1..80),
        position in any::<prop::sample::Index>(),
        replacement in "[0-9a-f:+]?",
    ) {
        let passphrase = passphrase(content);
        let mut text = WrappedKey::seal_with_cost(&key(), &passphrase, 16, 1).unwrap().to_string();
        prop_assert_eq!(DataKey::unwrap(&text, &passphrase).unwrap(), key());
        let at = position.index(text.len());
        if text[at..=at] != replacement {
            text.replace_range(at..=at, &replacement);
            prop_assert!(DataKey::unwrap(&text, &passphrase).is_err());
        }
    }

    /// Release 0.2.0 encrypts with `xts-mode`.
    #[test]
    fn cipher_matches_xts_mode_around_unwritten_sectors(
        size in prop::sample::select(&[512_u32, 4096][..]),
        first in 0..1_u64 << 50,
        written in vec(prop::bool::weighted(0.8), 0..20),
    ) {
        let aes = |at: usize| Aes256::new_from_slice(&key().0[at..at + 32]).unwrap();
        let cipher = Cipher::new(&key(), size);
        let (offset, length) = (first * u64::from(size), size as usize);
        let mut plain: Vec<u8> = (0..251).cycle().take(written.len() * length).collect();
        let (mut data, mut expected) = (plain.clone(), plain.clone());
        Xts128::new(aes(0), aes(32)).encrypt_area(&mut expected, length, first.into(), get_tweak_default);
        cipher.encrypt(offset, &mut data);
        prop_assert!(data == expected);
        for sector in (0..written.len()).filter(|sector| !written[*sector]) {
            data[sector * length..][..length].fill(0);
            plain[sector * length..][..length].fill(0);
        }
        cipher.decrypt(offset, &mut data);
        prop_assert!(data == plain);
    }

    #[test]
    fn sectors_are_independent_of_request_boundaries(
        size in prop::sample::select(&[512_u32, 4096][..]),
        first in 0..1_u64 << 34,
        fill in any::<u8>(),
    ) {
        let cipher = Cipher::new(&key(), size);
        let (offset, length) = (first * u64::from(size), size as usize);
        let mut data = vec![fill; 3 * length];
        cipher.encrypt(offset, &mut data);
        prop_assert_ne!(&data[..length], &data[length..2 * length]);
        cipher.decrypt(offset, &mut data[..length]);
        cipher.decrypt(offset + u64::from(size), &mut data[length..]);
        prop_assert!(data.iter().all(|byte| *byte == fill));
    }
}

#[test]
fn exposed_key_has_one_spelling_and_is_not_reallocated() {
    let text = "ab".repeat(64);
    let exposed = DataKey::from_exposed(&text).unwrap().expose();
    assert_eq!(
        (exposed.as_str(), exposed.capacity()),
        (text.as_str(), text.len())
    );
    for malformed in [
        text.to_uppercase(),
        "ab".repeat(63),
        "ab".repeat(65),
        "+b".repeat(64),
    ] {
        assert!(DataKey::from_exposed(&malformed).is_err(), "{malformed}");
    }
}
