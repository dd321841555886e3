//! AES-256-XTS over the sectors of a volume.
//!
//! XTS masks each block with its tweak before and after AES. Masking a whole batch first lets `aes` process up to
//! 64 blocks at a time, which `xts-mode` cannot. Sectors are whole blocks, so there is no ciphertext stealing.

use std::fmt;

use aes::cipher::consts::{U32, U64};
use aes::cipher::{Array, BlockCipherDecrypt as _, BlockCipherEncrypt as _, KeyInit as _};
use aes::{Aes256, Block};

use crate::DataKey;

const BLOCK_BYTES: usize = 16;
const MIN_SECTOR_BYTES: usize = 512;
/// The data of one call to `aes`: the largest sector, or several smaller ones.
const BATCH_BYTES: usize = 4096;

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
        let bytes = sector_size as usize;
        assert!(
            bytes >= MIN_SECTOR_BYTES && BATCH_BYTES.is_multiple_of(bytes),
            "sector size {sector_size} is not supported"
        );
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
        let first = self.first_sector(offset, data);
        self.transform(first, data, |blocks| self.data.encrypt_blocks(blocks));
    }

    /// Reverses [`Self::encrypt`], and panics in the same cases. A sector of zeroes stays as it is: it was
    /// never written, or it was discarded or zeroed.
    pub fn decrypt(&self, offset: u64, data: &mut [u8]) {
        let has_data = |sector: &[u8]| sector.as_chunks().0.iter().any(|block| *block != [0; 16]);
        let size = self.sector_size as usize;
        let (mut first, mut rest) = (self.first_sector(offset, data), data);
        while !rest.is_empty() {
            let written = rest.chunks(size).take_while(|sector| has_data(sector)).count();
            let (run, after) = rest.split_at_mut(written * size);
            self.transform(first, run, |blocks| self.data.decrypt_blocks(blocks));
            // Skip the sector of zeroes that has ended the run.
            rest = after.get_mut(size..).unwrap_or_default();
            first += written as u64 + 1;
        }
    }

    fn first_sector(&self, offset: u64, data: &[u8]) -> u64 {
        let size = u64::from(self.sector_size);
        assert!(
            offset.is_multiple_of(size) && (data.len() as u64).is_multiple_of(size),
            "{} bytes at offset {offset} are not whole sectors of {size} bytes",
            data.len()
        );
        offset / size
    }

    fn transform(&self, mut sector: u64, data: &mut [u8], aes: impl Fn(&mut [Block])) {
        let size = self.sector_size as usize;
        for batch in data.chunks_mut(BATCH_BYTES) {
            let mut first_tweaks = [Block::default(); BATCH_BYTES / MIN_SECTOR_BYTES];
            let first_tweaks = first_tweaks.split_at_mut(batch.len() / size).0;
            for tweak in &mut *first_tweaks {
                tweak.0 = u128::from(sector).to_le_bytes();
                sector += 1;
            }
            self.tweak.encrypt_blocks(first_tweaks);

            let mut tweaks = [[0; BLOCK_BYTES]; BATCH_BYTES / BLOCK_BYTES];
            for (first, of_sector) in first_tweaks.iter().zip(tweaks.chunks_mut(size / BLOCK_BYTES)) {
                let mut next = u128::from_le_bytes(first.0);
                for tweak in of_sector {
                    *tweak = next.to_le_bytes();
                    next = double(next);
                }
            }
            mask(batch, tweaks.as_flattened());
            aes(Block::slice_as_chunks_mut(batch).0);
            mask(batch, tweaks.as_flattened());
        }
    }
}

/// Multiplies by x modulo x^128 + x^7 + x^2 + x + 1, without a branch on the secret value.
fn double(tweak: u128) -> u128 {
    (tweak << 1) ^ ((tweak >> 127).wrapping_neg() & 0x87)
}

fn mask(data: &mut [u8], tweaks: &[u8]) {
    for (byte, tweak) in data.iter_mut().zip(tweaks) {
        *byte ^= tweak;
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cipher")
            .field("sector_size", &self.sector_size)
            .finish_non_exhaustive()
    }
}
