//! Adapters that run `xts-mode` on an AES implementation that has already been selected.
//!
//! `aes` selects the implementation for the CPU in every call, and with AVX-512 it also copies the round keys.
//! `xts-mode` makes one call for each 16 bytes. Selecting once for a request is several times as fast.

use aes::Aes256;
use aes::cipher::consts::U16;
use aes::cipher::{
    BlockCipherDecBackend, BlockCipherDecClosure, BlockCipherDecrypt, BlockCipherEncBackend,
    BlockCipherEncClosure, BlockCipherEncrypt, BlockSizeUser,
};
use xts_mode::{Xts128, get_tweak_default};

/// Numbered sectors, to be passed to the cipher of the data key.
pub(crate) struct Sectors<'a, I> {
    pub(crate) tweak_cipher: &'a Aes256,
    pub(crate) sectors: I,
}

impl<I> BlockSizeUser for Sectors<'_, I> {
    type BlockSize = U16;
}

impl<'a, I: Iterator<Item = (u64, &'a mut [u8])>> BlockCipherEncClosure for Sectors<'a, I> {
    #[inline]
    fn call<B: BlockCipherEncBackend<BlockSize = U16>>(self, backend: &B) {
        let xts = Xts128::new(Encrypting::Data(backend), Encrypting::Tweak(self.tweak_cipher));
        for (number, sector) in self.sectors {
            xts.encrypt_sector(sector, get_tweak_default(number.into()));
        }
    }
}

impl<'a, I: Iterator<Item = (u64, &'a mut [u8])>> BlockCipherDecClosure for Sectors<'a, I> {
    #[inline]
    fn call<B: BlockCipherDecBackend<BlockSize = U16>>(self, backend: &B) {
        let cipher = || Decrypting {
            data: backend,
            tweak: self.tweak_cipher,
        };
        let xts = Xts128::new(cipher(), cipher());
        for (number, sector) in self.sectors {
            xts.decrypt_sector(sector, get_tweak_default(number.into()));
        }
    }
}

/// One of the two ciphers of an encryption. `xts-mode` requires them to have the same type.
enum Encrypting<'a, B> {
    Data(&'a B),
    Tweak(&'a Aes256),
}

impl<B> BlockSizeUser for Encrypting<'_, B> {
    type BlockSize = U16;
}

impl<B: BlockCipherEncBackend<BlockSize = U16>> BlockCipherEncrypt for Encrypting<'_, B> {
    #[inline]
    fn encrypt_with_backend(&self, work: impl BlockCipherEncClosure<BlockSize = U16>) {
        match self {
            Self::Data(backend) => work.call(*backend),
            Self::Tweak(cipher) => cipher.encrypt_with_backend(work),
        }
    }
}

/// Both ciphers of a decryption, in which XTS only decrypts data and only encrypts tweaks.
struct Decrypting<'a, B> {
    data: &'a B,
    tweak: &'a Aes256,
}

impl<B> BlockSizeUser for Decrypting<'_, B> {
    type BlockSize = U16;
}

impl<B> BlockCipherEncrypt for Decrypting<'_, B> {
    #[inline]
    fn encrypt_with_backend(&self, work: impl BlockCipherEncClosure<BlockSize = U16>) {
        self.tweak.encrypt_with_backend(work);
    }
}

impl<B: BlockCipherDecBackend<BlockSize = U16>> BlockCipherDecrypt for Decrypting<'_, B> {
    #[inline]
    fn decrypt_with_backend(&self, work: impl BlockCipherDecClosure<BlockSize = U16>) {
        work.call(self.data);
    }
}
