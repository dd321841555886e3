//! Binary encoding of an attach token's claims. All numbers are little-endian:
//!
//! ```text
//!  0 magic "StR1"      4 version u8   5 flags u8 (1: read-only, 2: to forward)   6 zero u16
//!  8 key id [8]       16 volume [16]
//! 32 epoch u64        40 issued u64   48 expires u64              (seconds since 1970)
//! 56 length of the node's name u8, the name
//!  … Ed25519 signature [64] of everything before
//! ```
//!
//! The signature covers the magic, so other data signed by the same key is never a valid token. In a
//! forwarding token, the epoch field holds the attachment number.

use stor_replication::authorization::AttachTokenRejection;
use stor_replication::ids::{Epoch, VolumeId};
use uuid::Uuid;

use crate::Seconds;

const MAGIC: &[u8; 4] = b"StR1";
/// The format version that is written, and the newest version that can be read.
const VERSION: u8 = 1;
const READ_ONLY: u8 = 1;
const FORWARD: u8 = 2;
/// Maximum length of a node name in bytes.
pub const MAX_NODE_NAME_BYTES: usize = 255;
/// Length of an Ed25519 signature.
pub(crate) const SIGNATURE_BYTES: usize = 64;
/// Maximum length of an encoded attach token.
pub const MAX_TOKEN_BYTES: usize = 57 + MAX_NODE_NAME_BYTES + SIGNATURE_BYTES;

const _: () = assert!(MAX_TOKEN_BYTES <= stor_replication::wire::MAX_TOKEN_SIZE as usize);

/// ID of a public key: the first eight bytes of its SHA-256 hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub [u8; 8]);

impl std::fmt::Debug for KeyId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self}")
    }
}

impl std::fmt::Display for KeyId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// The operation that an attach token authorizes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Open replicas as the engine of the token's epoch.
    Open,
    /// Forward requests to the primary's engine as a secondary attachment. Does not allow opening replicas.
    /// `epoch` holds the number of the secondary attachment.
    Forward,
}

/// The signed fields of an attach token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claims {
    /// The operation that the token authorizes.
    pub scope: Scope,
    /// The volume for which the token is valid.
    pub volume: VolumeId,
    /// The only epoch for which the token is valid.
    pub epoch: Epoch,
    /// The node that may run the engine. Replicas compare it with the peer's certificate, so a stolen token
    /// cannot be used from another node.
    pub node: String,
    /// Whether the engine's clients are denied writes. Replicas do not enforce this, because the engine
    /// itself still writes to repair them.
    pub read_only: bool,
    /// When the token was signed, according to the controller's clock.
    pub issued: Seconds,
    /// After this time, the token cannot open a new epoch.
    pub expires: Seconds,
}

impl Claims {
    /// Encodes the signed part of the token. A node name longer than [`MAX_NODE_NAME_BYTES`] is a bug in the
    /// caller and is truncated.
    pub(crate) fn encode(&self, key: KeyId) -> Vec<u8> {
        let node = self.node.as_bytes();
        let node = node.get(..MAX_NODE_NAME_BYTES).unwrap_or(node);
        let mut out = Vec::with_capacity(MAX_TOKEN_BYTES);
        out.extend(MAGIC);
        let forward = match self.scope {
            Scope::Open => 0,
            Scope::Forward => FORWARD,
        };
        out.extend([VERSION, (u8::from(self.read_only) * READ_ONLY) | forward, 0, 0]);
        out.extend(key.0);
        out.extend(self.volume.0.as_bytes());
        out.extend(self.epoch.0.to_le_bytes());
        out.extend(self.issued.0.to_le_bytes());
        out.extend(self.expires.0.to_le_bytes());
        out.push(u8::try_from(node.len()).unwrap_or(u8::MAX));
        out.extend(node);
        out
    }
}

/// A parsed attach token. Its claims are untrusted until the signature is verified.
#[derive(Debug)]
pub(crate) struct Parsed<'a> {
    pub(crate) key: KeyId,
    pub(crate) claims: Claims,
    pub(crate) signed: &'a [u8],
    pub(crate) signature: &'a [u8],
}

/// Parses an attach token without verifying its signature.
pub(crate) fn parse(token: &[u8]) -> Result<Parsed<'_>, AttachTokenRejection> {
    if token.is_empty() {
        return Err(AttachTokenRejection::Missing);
    }
    let mut reader = Reader(token);
    let (Some(magic), Some([version])) = (reader.take::<4>(), reader.take::<1>()) else {
        return Err(AttachTokenRejection::Malformed);
    };
    if magic != *MAGIC {
        return Err(AttachTokenRejection::Malformed);
    }
    if version > VERSION {
        return Err(AttachTokenRejection::UnsupportedVersion);
    }
    let (key, claims) = parse_body(version, &mut reader).ok_or(AttachTokenRejection::Malformed)?;
    let signature = reader.0;
    let signed = token.get(..token.len().saturating_sub(signature.len()));
    match signed {
        Some(signed) if signature.len() == SIGNATURE_BYTES => Ok(Parsed {
            key,
            claims,
            signed,
            signature,
        }),
        _ => Err(AttachTokenRejection::Malformed),
    }
}

fn parse_body(version: u8, reader: &mut Reader<'_>) -> Option<(KeyId, Claims)> {
    let [flags] = reader.take::<1>()?;
    let zero = reader.take::<2>()?;
    if version == 0 || flags & !(READ_ONLY | FORWARD) != 0 || zero != [0; 2] {
        return None;
    }
    let key = KeyId(reader.take::<8>()?);
    let volume = VolumeId(Uuid::from_bytes(reader.take::<16>()?));
    let [epoch, issued, expires] = [reader.take::<8>()?, reader.take::<8>()?, reader.take::<8>()?];
    let [length] = reader.take::<1>()?;
    let (node, rest) = reader.0.split_at_checked(usize::from(length))?;
    reader.0 = rest;
    let claims = Claims {
        scope: if flags & FORWARD == 0 {
            Scope::Open
        } else {
            Scope::Forward
        },
        volume,
        epoch: Epoch(u64::from_le_bytes(epoch)),
        node: std::str::from_utf8(node).ok()?.to_owned(),
        read_only: flags & READ_ONLY != 0,
        issued: Seconds(u64::from_le_bytes(issued)),
        expires: Seconds(u64::from_le_bytes(expires)),
    };
    Some((key, claims))
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*first)
    }
}
