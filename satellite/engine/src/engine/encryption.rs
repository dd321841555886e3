//! Encryption at the boundary between the engine and its local clients.
//!
//! Everything behind this boundary holds ciphertext: the state machine, the connections to replicas, and the
//! primary to which a secondary forwards. Discards and zeroing pass unchanged, because a stored sector of
//! zeroes reads as zeroes.

use stor_device::BufPool;
use stor_encryption::Cipher;
use stor_replication::engine::{IoError, Request};
use stor_satellite_control::engine_control::Encryption;
use stor_satellite_network::payload::Data;

use super::EngineError;
use super::request::{Outcome, ReplyKind, Requester};

/// The cipher of an encrypted volume, applied to requests and replies.
#[derive(Debug)]
pub(super) struct ClientCipher {
    cipher: Cipher,
    sector_size: u64,
    pool: BufPool,
}

impl ClientCipher {
    pub(super) fn new(
        encryption: &Encryption,
        sector_size: u32,
        pool: &BufPool,
    ) -> Result<Self, EngineError> {
        match (&encryption.key, sector_size) {
            (Some(key), 512 | 4096) => Ok(Self {
                cipher: Cipher::new(&key.0, sector_size),
                sector_size: sector_size.into(),
                pool: pool.clone(),
            }),
            _ => Err(EngineError::NoKey),
        }
    }

    /// Encrypts the payload of a local client's write.
    pub(super) fn encrypt(
        &self,
        requester: Requester,
        request: Request<Data>,
    ) -> Result<Request<Data>, IoError> {
        match request {
            Request::Write { range, data, fua } if !requester.is_secondary() => {
                let data = self.transform(range.offset, data, Cipher::encrypt)?;
                Ok(Request::Write { range, data, fua })
            }
            other => Ok(other),
        }
    }

    /// Decrypts the result of a local client's read.
    pub(super) fn decrypt(&self, requester: Requester, outcome: Outcome) -> Outcome {
        let reply_kind = match requester {
            Requester::Nbd { reply_kind, .. }
            | Requester::Fuse { reply_kind, .. }
            | Requester::Ublk { reply_kind, .. } => reply_kind,
            Requester::Secondary { .. } => return outcome,
        };
        match (outcome, reply_kind) {
            (Ok(Some(data)), ReplyKind::Read { offset }) => {
                self.transform(offset, data, Cipher::decrypt).map(Some)
            }
            (other, _) => other,
        }
    }

    /// Works in place if nothing else refers to the buffer. A read may still be written to a replica as a repair.
    fn transform(
        &self,
        offset: u64,
        data: Data,
        apply: fn(&Cipher, u64, &mut [u8]),
    ) -> Result<Data, IoError> {
        // The transports reject partial sectors, so this guards against the reply of a faulty peer.
        if !offset.is_multiple_of(self.sector_size) || !(data.len() as u64).is_multiple_of(self.sector_size) {
            return Err(IoError::Media);
        }
        let (mut buf, range) = match data.buffer.try_into_buf() {
            Ok(buf) => (buf, data.range),
            Err(shared) => {
                let bytes = shared.get(data.range).ok_or(IoError::Media)?;
                (self.pool.copy_of(bytes), 0..bytes.len())
            }
        };
        apply(
            &self.cipher,
            offset,
            buf.get_mut(range.clone()).ok_or(IoError::Media)?,
        );
        Ok(Data::unchecked(buf.into(), range))
    }
}

#[cfg(test)]
mod tests {
    use stor_encryption::DataKey;
    use stor_replication::range::ByteRange;
    use stor_replication::wire::crc32c;
    use stor_satellite_control::engine_control::ExposedKey;

    use super::*;

    fn cipher(key: Option<DataKey>) -> Result<ClientCipher, EngineError> {
        let encryption = Encryption {
            key: key.map(ExposedKey),
        };
        ClientCipher::new(&encryption, 512, &BufPool::new())
    }

    #[test]
    fn encrypted_volume_is_not_served_without_its_key() {
        std::assert_matches!(cipher(None), Err(EngineError::NoKey));
    }

    #[test]
    fn shared_buffers_are_never_modified() {
        let cipher = cipher(DataKey::generate().ok()).unwrap();
        let reply_kind = ReplyKind::Read { offset: 1536 };
        let client = Requester::Ublk { tag: 0, reply_kind };
        let plain = Data::new(cipher.pool.copy_of(&[7; 2000]).into(), 80..1104);
        let write = Request::Write {
            range: ByteRange::new(1536, 1024),
            data: plain.clone(),
            fua: false,
        };
        let Ok(Request::Write { data: stored, .. }) = cipher.encrypt(client, write) else {
            panic!("the write was not passed on");
        };
        let read = cipher.decrypt(client, Ok(Some(stored.clone()))).unwrap().unwrap();
        assert_eq!((plain.bytes(), read.bytes()), (&[7; 1024][..], &[7; 1024][..]));
        assert_ne!(stored.bytes(), [7; 1024]);
        assert_eq!(stored.crc(), crc32c(stored.bytes()));

        let partial = Data::new(stored.buffer, 0..100);
        std::assert_matches!(cipher.decrypt(client, Ok(Some(partial))), Err(IoError::Media));
    }
}
