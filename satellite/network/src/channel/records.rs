//! The TLS 1.3 record layer (RFC 8446, section 5), after rustls has completed the handshake.
//!
//! rustls copies each record at least twice in each direction. This layer decrypts within the receive buffer, and
//! encrypts a large payload where it lies. rustls still derives all keys, and states their limit. Data connections
//! have no session tickets, so the only other messages are key updates and alerts.

use std::fmt;
use std::ops::Range;

use ring::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::client::ClientConnectionData;
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{AlertDescription, ConnectionTrafficSecrets, Error, ExtractedSecrets};

use super::tls::{TlsError, record_len};

pub(super) const HEADER_LEN: usize = 5;
/// The content type and the authentication tag, which follow the content.
pub(super) const TRAILER_LEN: usize = 1 + aead::MAX_TAG_LEN;
pub(super) const MAX_CONTENT: usize = 16 << 10;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
const KEY_UPDATE: u8 = 24;
const FATAL: u8 = 2;

/// What remains of rustls after the handshake. It derives the next keys.
pub(super) enum Schedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

/// The key of one direction.
pub(super) struct Key {
    cipher: LessSafeKey,
    iv: [u8; aead::NONCE_LEN],
    /// The number of the next record.
    sequence: u64,
}

impl Key {
    pub(super) fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, Error> {
        let unsupported = || Error::General("unsupported cipher".to_owned());
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
            _ => return Err(unsupported()),
        };
        Ok(Self {
            cipher: LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unsupported())?),
            iv: iv.as_ref().try_into().map_err(|_| unsupported())?,
            sequence,
        })
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = self.iv;
        for (byte, number) in nonce.iter_mut().rev().zip(self.sequence.to_le_bytes()) {
            *byte ^= number;
        }
        self.sequence += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    fn seal(&mut self, kind: u8, inner: &mut [u8]) -> Result<Envelope, TlsError> {
        let len = u16::try_from(inner.len() + aead::MAX_TAG_LEN).map_err(|_| Error::EncryptError)?;
        let [high, low] = len.to_be_bytes();
        let header = [DATA, 3, 3, high, low];
        let lent = std::mem::replace(inner.last_mut().ok_or(Error::EncryptError)?, kind);
        let nonce = self.next_nonce();
        let tag = self
            .cipher
            .seal_in_place_separate_tag(nonce, Aad::from(header), inner);
        let tag = tag.map_err(|_| Error::EncryptError)?;
        let mut trailer =
            [std::mem::replace(inner.last_mut().ok_or(Error::EncryptError)?, lent); TRAILER_LEN];
        trailer[1..].copy_from_slice(tag.as_ref());
        Ok(Envelope { header, trailer })
    }

    /// Appends the record of a protocol message to `output`.
    pub(super) fn seal_message(
        &mut self,
        kind: u8,
        message: &[u8],
        output: &mut Vec<u8>,
    ) -> Result<(), TlsError> {
        let mut inner = [message, &[0]].concat();
        let Envelope { header, trailer } = self.seal(kind, &mut inner)?;
        inner.pop();
        output.extend([&header[..], &inner, &trailer].concat());
        Ok(())
    }
}

/// The bytes that surround the content of a record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envelope {
    pub(super) header: [u8; HEADER_LEN],
    pub(super) trailer: [u8; TRAILER_LEN],
}

/// The keys of a connection. Records must be sent in the order in which they were sealed.
pub(super) struct Records {
    schedule: Schedule,
    sending: Key,
    receiving: Key,
    /// The number of records after which the sending key is replaced.
    pub(super) key_lifetime: u64,
    /// The peer has asked for a new sending key.
    is_update_requested: bool,
}

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Records").finish_non_exhaustive()
    }
}

impl Records {
    pub(super) fn new(secrets: ExtractedSecrets, schedule: Schedule) -> Result<Self, Error> {
        let suite = match &schedule {
            Schedule::Client(side) => side.negotiated_cipher_suite(),
            Schedule::Server(side) => side.negotiated_cipher_suite(),
        };
        let suite = suite.tls13().ok_or(Error::HandshakeNotComplete)?;
        Ok(Self {
            schedule,
            sending: Key::new(secrets.tx)?,
            receiving: Key::new(secrets.rx)?,
            // A key changes only between two sends. The other half is far more than the records of one send.
            key_lifetime: suite.common.confidentiality_limit / 2,
            is_update_requested: false,
        })
    }

    /// Decrypts the complete records in `buf[unread]`, and removes them from that range. Their data is appended to
    /// `buf[..filled]`, which must end before them. After an error, `alert` has the record that tells the peer.
    pub(super) fn open(
        &mut self,
        buf: &mut [u8],
        filled: &mut usize,
        unread: &mut Range<usize>,
        alert: &mut Vec<u8>,
    ) -> Result<(), TlsError> {
        while let Some(len) = record_len(buf.get(unread.clone()).unwrap_or_default())?
            && len <= unread.len()
        {
            let space = buf.get_mut(*filled..unread.start + len).unwrap_or_default();
            match self.open_one(space, unread.start - *filled) {
                Ok(count) => *filled += count,
                Err(error) => {
                    let description = match error {
                        TlsError::Tls(Error::DecryptError) => AlertDescription::BadRecordMac,
                        TlsError::Tls(Error::PeerSentOversizedRecord) => AlertDescription::RecordOverflow,
                        TlsError::UnexpectedMessage => AlertDescription::UnexpectedMessage,
                        _ => return Err(error),
                    };
                    self.sending
                        .seal_message(ALERT, &[FATAL, description.into()], alert)?;
                    return Err(error);
                }
            }
            unread.start += len;
        }
        Ok(())
    }

    /// Decrypts the record `space[start..]` to the start of `space`. Returns the length of its data.
    fn open_one(&mut self, space: &mut [u8], start: usize) -> Result<usize, TlsError> {
        let header = space.get(start..).and_then(<[u8]>::first_chunk::<HEADER_LEN>);
        let Some(&header @ [DATA, ..]) = header else {
            return Err(TlsError::UnexpectedMessage);
        };
        let nonce = self.receiving.next_nonce();
        let cipher = &self.receiving.cipher;
        let inner = cipher.open_within(nonce, Aad::from(header), space, start + HEADER_LEN..);
        let inner = inner.map_err(|_| Error::DecryptError)?;
        if inner.len() > MAX_CONTENT + 1 {
            return Err(Error::PeerSentOversizedRecord.into());
        }
        // Zeroes after the content type are padding.
        let len = inner.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        match (inner.get(len), inner.get(..len).unwrap_or_default()) {
            (Some(&DATA), _) => Ok(len),
            (Some(&HANDSHAKE), &[KEY_UPDATE, 0, 0, 1, is_requested @ (0 | 1)]) => {
                self.is_update_requested |= is_requested == 1;
                self.receiving = Key::new(match &mut self.schedule {
                    Schedule::Client(side) => side.update_rx_secret()?,
                    Schedule::Server(side) => side.update_rx_secret()?,
                })?;
                Ok(0)
            }
            (Some(&ALERT), &[_, description]) => Err(match description.into() {
                AlertDescription::CloseNotify => TlsError::Closed,
                description => Error::AlertReceived(description).into(),
            }),
            _ => Err(TlsError::UnexpectedMessage),
        }
    }

    /// Replaces the sending key if that is due, and appends the announcement to `output`. Call this before each send.
    pub(super) fn update_key(&mut self, output: &mut Vec<u8>) -> Result<(), TlsError> {
        if std::mem::take(&mut self.is_update_requested) || self.sending.sequence >= self.key_lifetime {
            self.sending
                .seal_message(HANDSHAKE, &[KEY_UPDATE, 0, 0, 1, 0], output)?;
            self.sending = Key::new(match &mut self.schedule {
                Schedule::Client(side) => side.update_tx_secret()?,
                Schedule::Server(side) => side.update_tx_secret()?,
            })?;
        }
        Ok(())
    }

    /// Encrypts all of `data` but its last byte as one record. That byte lends its place to the content type, and
    /// is unchanged afterwards.
    pub(super) fn seal(&mut self, data: &mut [u8]) -> Result<Envelope, TlsError> {
        self.sending.seal(DATA, data)
    }
}
