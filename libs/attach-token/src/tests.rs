//! Tests for signing and verifying attach tokens.

use std::time::Duration;

use proptest::prelude::*;
use stor_replication::authorization::AttachTokenRejection;
use stor_replication::ids::{Epoch, VolumeId};
use uuid::Uuid;

use super::*;

const VOLUME: VolumeId = VolumeId(Uuid::from_u128(7));
const ISSUED: Seconds = Seconds(1_700_000_000);
const LIFETIME: Duration = Duration::from_mins(10);

fn signer() -> Signer {
    Signer::generate().unwrap().0
}

fn keyring_of(signers: &[&Signer]) -> Keyring {
    let trusted = |signer: &&Signer| TrustedKey {
        key: signer.public(),
        retired: false,
    };
    Keyring::new(signers.iter().map(trusted).collect())
}

fn sample_claims() -> Claims {
    Claims {
        scope: Scope::Open,
        volume: VOLUME,
        epoch: Epoch(5),
        node: "k1".into(),
        read_only: true,
        issued: ISSUED,
        expires: ISSUED.after(LIFETIME),
    }
}

fn open_request(epoch: u64, fenced: u64) -> OpenRequest<'static> {
    OpenRequest {
        node: "k1",
        volume: VOLUME,
        epoch: Epoch(epoch),
        fenced: Epoch(fenced),
    }
}

fn rejection(
    keys: &Keyring,
    token: &AttachToken,
    request: OpenRequest<'_>,
    now: Seconds,
) -> Option<AttachTokenRejection> {
    keys.verify(token.bytes(), request, now).err()
}

#[test]
fn token_authorizes_its_volume_and_epoch() {
    let signer = signer();
    let token = signer.sign(&sample_claims());
    let verified = keyring_of(&[&signer])
        .verify(token.bytes(), open_request(5, 4), ISSUED)
        .unwrap();
    assert_eq!(verified.claims, sample_claims());
    #[expect(clippy::disallowed_methods, reason = "the test needs an expected value")]
    let expected = stor_replication::authorization::Authorised::checked(VOLUME, Epoch(5));
    assert_eq!(verified.authorised, expected);
    assert_eq!(
        token,
        signer.sign(&sample_claims()),
        "the same claims produce the same bytes"
    );
}

#[test]
fn mismatched_missing_or_forged_token_is_rejected() {
    let (signer, untrusted) = (signer(), signer());
    let keys = keyring_of(&[&signer]);
    let token = signer.sign(&sample_claims());
    let verify = |token: &AttachToken, request| rejection(&keys, token, request, ISSUED);
    assert_eq!(
        verify(&token, open_request(6, 4)),
        Some(AttachTokenRejection::WrongEpoch)
    );
    assert_eq!(
        verify(&token, open_request(u64::MAX, 4)),
        Some(AttachTokenRejection::WrongEpoch)
    );
    let other = OpenRequest {
        volume: VolumeId(Uuid::from_u128(8)),
        ..open_request(5, 4)
    };
    assert_eq!(verify(&token, other), Some(AttachTokenRejection::WrongVolume));
    let other_node = OpenRequest {
        node: "k2",
        ..open_request(5, 4)
    };
    assert_eq!(verify(&token, other_node), Some(AttachTokenRejection::WrongNode));
    // Another node is also rejected if the replica was already opened for this epoch.
    let other_node = OpenRequest {
        fenced: Epoch(5),
        ..other_node
    };
    assert_eq!(verify(&token, other_node), Some(AttachTokenRejection::WrongNode));
    assert_eq!(
        verify(&AttachToken::default(), open_request(5, 4)),
        Some(AttachTokenRejection::Missing)
    );
    let foreign = untrusted.sign(&sample_claims());
    assert_eq!(
        verify(&foreign, open_request(5, 4)),
        Some(AttachTokenRejection::UnknownKey)
    );
    // A token from an untrusted signer that carries the ID of a trusted key.
    let mut forged = foreign.bytes().to_vec();
    forged[8..16].copy_from_slice(&token.bytes()[8..16]);
    assert_eq!(
        verify(&AttachToken::new(forged), open_request(5, 4)),
        Some(AttachTokenRejection::InvalidSignature)
    );
    assert_eq!(
        rejection(&Keyring::default(), &token, open_request(5, 4), ISSUED),
        Some(AttachTokenRejection::UnknownKey)
    );
}

#[test]
fn validity_period_applies_only_to_new_epochs() {
    let signer = signer();
    let keys = keyring_of(&[&signer]);
    let token = signer.sign(&sample_claims());
    let end = ISSUED.after(LIFETIME).after(MAX_CLOCK_SKEW);
    let begin = Seconds(ISSUED.0 - MAX_CLOCK_SKEW.as_secs());
    let verify = |fenced, now| rejection(&keys, &token, open_request(5, fenced), now);
    assert_eq!(verify(4, end), None);
    assert_eq!(verify(4, Seconds(end.0 + 1)), Some(AttachTokenRejection::Expired));
    assert_eq!(verify(4, begin), None);
    assert_eq!(
        verify(4, Seconds(begin.0 - 1)),
        Some(AttachTokenRejection::NotYetValid)
    );
    for now in [Seconds(0), Seconds(end.0 + 1), Seconds(u64::MAX)] {
        assert_eq!(
            verify(5, now),
            None,
            "the replica was already opened for this epoch"
        );
        assert_eq!(
            verify(6, now),
            None,
            "the state machine rejects older epochs, not the keyring"
        );
    }
}

#[test]
fn retired_key_is_valid_only_for_current_epoch() {
    let signer = signer();
    let keys = Keyring::new(vec![TrustedKey {
        key: signer.public(),
        retired: true,
    }]);
    let token = signer.sign(&sample_claims());
    assert_eq!(
        rejection(&keys, &token, open_request(5, 4), ISSUED),
        Some(AttachTokenRejection::RetiredKey)
    );
    assert_eq!(rejection(&keys, &token, open_request(5, 5), ISSUED), None);
}

#[test]
fn modified_truncated_or_extended_token_is_rejected() {
    let signer = signer();
    let keys = keyring_of(&[&signer]);
    let token = signer.sign(&sample_claims());
    // The replica was already opened for this epoch, so only the signature protects the timestamps.
    let reopen = open_request(5, 5);
    assert_eq!(rejection(&keys, &token, reopen, ISSUED), None);
    for at in 0..token.bytes().len() {
        for bit in 0..8 {
            let mut bytes = token.bytes().to_vec();
            bytes[at] ^= 1 << bit;
            let error = rejection(&keys, &AttachToken::new(bytes), reopen, ISSUED);
            assert!(error.is_some(), "byte {at} bit {bit}");
        }
    }
    let encoded = token.bytes();
    for length in 1..encoded.len() {
        let error = rejection(
            &keys,
            &AttachToken::new(encoded[..length].to_vec()),
            reopen,
            ISSUED,
        );
        assert!(error.is_some(), "{length} bytes");
    }
    let longer = [encoded, &[0]].concat();
    assert_eq!(
        rejection(&keys, &AttachToken::new(longer), reopen, ISSUED),
        Some(AttachTokenRejection::Malformed)
    );
}

#[test]
fn newer_version_is_reported() {
    let signer = signer();
    let mut bytes = signer.sign(&sample_claims()).bytes().to_vec();
    bytes[4] = 2;
    let error = rejection(
        &keyring_of(&[&signer]),
        &AttachToken::new(bytes),
        open_request(5, 4),
        ISSUED,
    );
    assert_eq!(error, Some(AttachTokenRejection::UnsupportedVersion));
}

/// Pins format version 1 byte by byte, using a fixed key. Every later release must write and read these
/// bytes.
#[test]
fn format_version_1_is_stable() {
    let secret = include_bytes!("fixtures/key-1.p8");
    let signer = Signer::from_pkcs8(secret).unwrap();
    let token = signer.sign(&sample_claims());
    assert_eq!(token.bytes(), include_bytes!("fixtures/right-1.bin"));
    assert_eq!(
        rejection(&keyring_of(&[&signer]), &token, open_request(5, 4), ISSUED),
        None
    );
}

#[test]
fn key_round_trips_and_corrupt_key_is_rejected() {
    let (signer, secret) = Signer::generate().unwrap();
    let loaded = Signer::from_pkcs8(&secret).unwrap();
    assert_eq!(loaded.public(), signer.public());
    for at in 0..secret.len() {
        let mut bytes = secret.clone();
        bytes[at] ^= 1;
        // A flipped bit in the PKCS#8 framing may be accepted, but it must never yield a different key.
        if let Ok(read) = Signer::from_pkcs8(&bytes) {
            assert_eq!(read.public(), signer.public(), "byte {at}");
        }
    }
    assert_eq!(Signer::from_pkcs8(&[]).unwrap_err(), KeyError::Invalid);
}

#[test]
fn public_key_is_hexadecimal_and_debug_hides_secrets() {
    let (signer, secret) = Signer::generate().unwrap();
    let key = signer.public();
    assert_eq!(key.to_string().parse(), Ok(key));
    let text = key.to_string();
    for invalid in [
        "",
        "00",
        &text[1..],
        &format!("{text}0"),
        &format!("{text}00"),
        &format!("{}g", &text[1..]),
    ] {
        assert!(invalid.parse::<PublicKey>().is_err(), "{invalid}");
    }
    let token = signer.sign(&sample_claims());
    let debug = format!("{signer:?} {token:?}");
    let expected = format!(
        "Signer {{ key: {}, .. }} AttachToken({} bytes)",
        key.id(),
        token.bytes().len()
    );
    assert_eq!(debug, expected);
    assert_eq!(Signer::from_pkcs8(&secret).unwrap().public(), key);
}

#[test]
fn keyring_keeps_newest_keys() {
    let keys = (0..=MAX_KEYS).map(|n| {
        let mut key = [0; 32];
        key[0] = u8::try_from(n).unwrap();
        TrustedKey {
            key: PublicKey(key),
            retired: false,
        }
    });
    let keys = Keyring::new(keys.collect());
    assert_eq!((keys.keys().len(), keys.keys()[0].key.0[0]), (MAX_KEYS, 1));
}

proptest! {
    #[test]
    fn random_bytes_are_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..600), fenced in any::<u64>()) {
        let keys = keyring_of(&[&signer()]);
        prop_assert!(keys.verify(&bytes, open_request(5, fenced), ISSUED).is_err());
    }

    #[test]
    fn random_bytes_after_valid_header_are_rejected(
        tail in proptest::collection::vec(any::<u8>(), 0..400),
        node in 0_usize..300,
    ) {
        let signer = signer();
        let token = signer.sign(&sample_claims());
        let mut bytes = token.bytes()[..56].to_vec();
        bytes.push(u8::try_from(node % 256).unwrap());
        bytes.extend(tail);
        prop_assert!(keyring_of(&[&signer]).verify(&bytes, open_request(5, 5), ISSUED).is_err());
    }

    #[test]
    fn signed_claims_round_trip(
        volume in any::<u128>(), epoch in any::<u64>(), node in ".{0,60}", read_only in any::<bool>(),
        issued in any::<u64>(), expires in any::<u64>(),
    ) {
        let signer = signer();
        let claims = Claims {
            scope: Scope::Open,
            volume: VolumeId(Uuid::from_u128(volume)),
            epoch: Epoch(epoch),
            node,
            read_only,
            issued: Seconds(issued),
            expires: Seconds(expires),
        };
        let request = OpenRequest { node: &claims.node, volume: claims.volume, epoch: claims.epoch, fenced: claims.epoch };
        let token = signer.sign(&claims);
        prop_assert!(token.bytes().len() <= MAX_TOKEN_BYTES);
        let verified = keyring_of(&[&signer]).verify(token.bytes(), request, ISSUED).unwrap();
        prop_assert_eq!(&verified.claims, &claims);
    }
}
