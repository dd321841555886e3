//! Fuzz entries for the frames and payloads of the replication protocol, and for the pages of a metadata
//! file.

use stor_replication::checksum::decode_table_page;
use stor_replication::checksum::log::Record;
use stor_replication::checksum::survey::Survey;
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::metadata_format::{
    PAGE, PageCopy, PageId, Superblock, decode_copy, decode_superblock, encode_page, newest,
};
use stor_replication::range::ByteRange;
use stor_replication::wire::payloads::{Info, Roster};
use stor_replication::wire::{FEATURES, Framed, HEADER, MAX_PAYLOAD, crc32c};
use uuid::Uuid;

use crate::bytes::Bytes;

pub(crate) const VOLUME: VolumeId = VolumeId(Uuid::from_u128(7));
pub(crate) const REPLICA: ReplicaId = ReplicaId(1);

/// Sets a valid magic, version, features and checksum in a header, so that the decoder examines the other fields.
pub(crate) fn with_valid_checksum(mut bytes: [u8; HEADER]) -> [u8; HEADER] {
    let prefix = *b"StW1\x01";
    bytes.iter_mut().zip(prefix).for_each(|(to, from)| *to = from);
    let features = FEATURES.to_le_bytes();
    bytes
        .iter_mut()
        .skip(70)
        .zip(features)
        .for_each(|(to, from)| *to |= from);
    let (before, _) = bytes.split_at(HEADER - 4);
    let sum = crc32c(before).to_le_bytes();
    bytes
        .iter_mut()
        .skip(HEADER - 4)
        .zip(sum)
        .for_each(|(to, from)| *to = from);
    bytes
}

pub(crate) fn frame(input: &[u8]) {
    let bytes: [u8; HEADER] = Bytes(input).array();
    for bytes in [bytes, with_valid_checksum(bytes)] {
        let Ok(framed) = Framed::try_from(&bytes) else {
            continue;
        };
        assert!(framed.payload <= MAX_PAYLOAD, "a payload is too long");
        let encoded = framed.header.encode(framed.payload, framed.payload_crc);
        assert_eq!(
            Framed::try_from(&encoded),
            Ok(framed),
            "a frame does not round-trip"
        );
    }
}

pub(crate) fn payloads(input: &[u8]) {
    if let Some(info) = Info::decode(input) {
        assert_eq!(info.encode(), input, "an `Info` payload does not round-trip");
    }
    let range = ByteRange::new(0, 1 << 20);
    if let Some(survey) = Survey::decode(input, range) {
        assert_eq!(
            Survey::decode(&survey.encode(), range),
            Some(survey),
            "a survey does not round-trip"
        );
    }
    if let Some(records) = Record::decode_all(input) {
        assert!(
            input.starts_with(&Record::encode_all(&records)),
            "log records do not round-trip"
        );
    }
    if let Some(roster) = Roster::decode(input) {
        assert_eq!(roster.encode(), input, "a `Roster` payload does not round-trip");
    }
    if let Some(superblock) = Superblock::decode(input) {
        assert_eq!(
            Superblock::decode(&superblock.encode()).as_ref(),
            Some(&superblock),
            "a superblock does not round-trip"
        );
    }
}

pub(crate) fn pages(input: &[u8]) {
    let mut from = Bytes(input);
    let id = match from.byte() % 4 {
        3 => PageId::Table(0),
        0 => PageId::Superblock,
        1 => PageId::Dirty(from.number(1 << 20) >> 20),
        _ => PageId::OutOfSync(from.byte() % 7, from.number(1 << 20) >> 20),
    };
    let seq = from.u64();
    let half = from.0.len() / 2;
    let first = from.take_up_to(half);
    let page = encode_page(id, VOLUME, REPLICA, seq, first);
    let PageCopy::Valid { seq: found, .. } = decode_copy(&page[..], id, VOLUME, REPLICA) else {
        panic!("cannot decode a newly encoded page");
    };
    assert_eq!(found, seq);
    assert_eq!(decode_table_page(0, &page[..]).is_some(), id == PageId::Table(0));
    let mut corrupt = page.clone();
    for (at, byte) in from.0.iter().enumerate().take(16) {
        let at = (at * 257 + usize::from(*byte)) % PAGE;
        corrupt
            .iter_mut()
            .skip(at)
            .take(1)
            .for_each(|target| *target ^= byte | 1);
    }
    let copy = decode_copy(&corrupt[..], id, VOLUME, REPLICA);
    assert!(
        corrupt == page || !matches!(copy, PageCopy::Valid { .. }),
        "the corruption of a page was not detected"
    );
    _ = newest(decode_copy(&page[..], id, VOLUME, REPLICA), copy);
    _ = decode_copy(input, id, VOLUME, REPLICA);
    _ = decode_superblock(input, &corrupt[..], VOLUME, REPLICA);
}
