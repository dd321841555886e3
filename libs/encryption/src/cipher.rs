//! AES-256-XTS over the sectors of a volume.

use std::fmt;

use aes::Aes256;
use aes::cipher::consts::{U32, U64};
use aes::cipher::{Array, BlockCipherDecrypt as _, BlockCipherEncrypt as _, KeyInit as _};

use crate::DataKey;
use crate::backend::Sectors;

/// The cipher of one volume. The XTS data unit is a sector, and the tweak is the sector's number.
pub struct Cipher {
    /// Boxed because an expanded key takes 1 KiB.
    data: Box<Aes256>,
    tweak: Box<Aes256>,
    sector_size: u32,
}

impl Cipher {
    /// Returns the cipher for a volume whose sectors have `sector_size` bytes, 512 or 4096.
    pub fn new(key: &DataKey, sector_size: u32) -> Self {
        assert!(sector_size >= 512, "sector size {sector_size} is too small");
        let (data, tweak) = <&Array<u8, U64>>::from(&*key.0).split_ref::<U32>();
        Self {
            data: Box::new(Aes256::new(data)),
            tweak: Box::new(Aes256::new(tweak)),
            sector_size,
        }
    }

    /// Encrypts the sectors that start at byte `offset` of the volume.
    ///
    /// # Panics
    ///
    /// If `offset` or the length of `data` is not a multiple of the sector size.
    pub fn encrypt(&self, offset: u64, data: &mut [u8]) {
        self.data.encrypt_with_backend(Sectors {
            tweak_cipher: &self.tweak,
            sectors: self.sectors(offset, data),
        });
    }

    /// Reverses [`Self::encrypt`], and panics in the same cases. A sector of zeroes stays as it is: it was
    /// never written, or it was discarded or zeroed.
    pub fn decrypt(&self, offset: u64, data: &mut [u8]) {
        let has_data = |sector: &[u8]| sector.as_chunks().0.iter().any(|block| *block != [0; 16]);
        self.data.decrypt_with_backend(Sectors {
            tweak_cipher: &self.tweak,
            sectors: self.sectors(offset, data).filter(|(_, sector)| has_data(sector)),
        });
    }

    fn sectors<'a>(&self, offset: u64, data: &'a mut [u8]) -> impl Iterator<Item = (u64, &'a mut [u8])> {
        let size = u64::from(self.sector_size);
        assert!(
            offset.is_multiple_of(size) && (data.len() as u64).is_multiple_of(size),
            "{} bytes at offset {offset} are not whole sectors of {size} bytes",
            data.len()
        );
        (offset / size..).zip(data.chunks_exact_mut(self.sector_size as usize))
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cipher")
            .field("sector_size", &self.sector_size)
            .finish_non_exhaustive()
    }
}
