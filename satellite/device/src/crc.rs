//! CRC32C of 4 KiB blocks for CPUs that have 256-bit carry-less multiplication but no AVX-512, such as AMD's Zen 3.
//!
//! The crate `crc-fast` uses only 128 bits there, and takes twice as long. It serves all other CPUs.

/// The size of a block.
pub const BLOCK: usize = 4096;

/// Returns the CRC32C of each block, without the initial and final inversions. Returns `None` on other CPUs.
#[cfg(target_arch = "x86_64")]
pub fn of_blocks(blocks: &[[u8; BLOCK]]) -> Option<impl Iterator<Item = u32>> {
    let is_usable = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq");
    (is_usable && !is_x86_feature_detected!("avx512vl")).then(|| {
        blocks.iter().enumerate().map(|(nth, block)| {
            // SAFETY: the CPU has the features that the function enables.
            unsafe { avx2::of_block(block, blocks.get(nth + 1).unwrap_or(block)) }
        })
    })
}

/// Returns `None`, because only x86-64 has an implementation.
#[cfg(not(target_arch = "x86_64"))]
pub fn of_blocks(_: &[[u8; BLOCK]]) -> Option<impl Iterator<Item = u32>> {
    None::<std::iter::Empty<u32>>
}

/// The multiplier folds the first half of a block, while the CRC instruction works on four parts of the second half.
/// They are separate units of the CPU, and each takes 8 bytes per cycle.
#[cfg(target_arch = "x86_64")]
mod avx2 {
    use std::arch::x86_64::{
        __m256i, _MM_HINT_T0, _mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64,
        _mm_prefetch, _mm256_clmulepi64_epi128, _mm256_setr_epi64x, _mm256_setzero_si256, _mm256_xor_si256,
    };
    use std::mem::transmute;

    use super::BLOCK;

    const ROUNDS: usize = 16;
    /// The bytes of each part of the second half.
    const PART: usize = BLOCK / 8;

    /// A block, as the rounds consume it.
    #[repr(C)]
    struct Layout {
        folded: [[[u8; 32]; 4]; ROUNDS],
        parts: [[[[u8; 8]; 4]; ROUNDS]; 4],
    }

    const _: () = assert!(size_of::<Layout>() == BLOCK && align_of::<Layout>() == 1);

    /// `next` is fetched into the cache meanwhile. The CPU's own prefetcher does not follow the five streams.
    #[target_feature(enable = "avx2,vpclmulqdq")]
    pub(super) fn of_block(block: &[u8; BLOCK], next: &[u8; BLOCK]) -> u32 {
        // SAFETY: the layout consists of as many bytes, and has no alignment.
        let block = unsafe { &*block.as_ptr().cast::<Layout>() };
        let (mut lanes, mut crcs) = ([_mm256_setzero_si256(); 4], [0; 4]);
        let rounds = block.folded.iter().zip(next.as_chunks::<{ BLOCK / ROUNDS }>().0);
        for (round, (vectors, ahead)) in rounds.enumerate() {
            for line in ahead.as_chunks::<64>().0 {
                _mm_prefetch::<_MM_HINT_T0>(line.as_ptr().cast());
            }
            for (step, (lane, vector)) in lanes.iter_mut().zip(vectors).enumerate() {
                // SAFETY: any 32 bytes are a vector.
                *lane = fold::<128>(*lane, unsafe { transmute::<[u8; 32], __m256i>(*vector) });
                for (crc, part) in crcs.iter_mut().zip(&block.parts) {
                    if let Some(word) = part.get(round).and_then(|words| words.get(step)) {
                        *crc = _mm_crc32_u64(*crc, u64::from_le_bytes(*word));
                    }
                }
            }
        }
        let [a, b, c, d] = lanes;
        // SAFETY: a vector is four words.
        let words = unsafe { transmute::<__m256i, [u64; 4]>(fold::<64>(fold::<32>(a, b), fold::<32>(c, d))) };
        let half = words.into_iter().fold(0, |crc, word| _mm_crc32_u64(crc, word));
        let [a, b, c, d] = crcs;
        let moved = shift::<{ 4 * PART }>(half) ^ shift::<{ 3 * PART }>(a) ^ shift::<{ 2 * PART }>(b);
        u32::try_from(_mm_crc32_u64(0, moved ^ shift::<PART>(c)) ^ d).unwrap_or_default()
    }

    /// Adds `earlier` to the vector that follows it after `BYTES`, without changing the CRC of the whole.
    #[target_feature(enable = "avx2,vpclmulqdq")]
    fn fold<const BYTES: usize>(earlier: __m256i, later: __m256i) -> __m256i {
        let (low, high) = const { (power_of_x(BYTES * 8 + 31), power_of_x(BYTES * 8 - 33)) };
        let factors = _mm256_setr_epi64x(low, high, low, high);
        let low = _mm256_clmulepi64_epi128::<0x00>(earlier, factors);
        let high = _mm256_clmulepi64_epi128::<0x11>(earlier, factors);
        _mm256_xor_si256(_mm256_xor_si256(low, later), high)
    }

    /// Returns the word whose CRC is `crc` continued over `BYTES` of zeroes.
    #[target_feature(enable = "avx2,vpclmulqdq")]
    fn shift<const BYTES: usize>(crc: u64) -> u64 {
        let factor = _mm_cvtsi64_si128(const { power_of_x(BYTES * 8 - 33) });
        let product = _mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(crc.cast_signed()), factor);
        _mm_cvtsi128_si64(product).cast_unsigned()
    }

    /// Returns x to this power, modulo the polynomial, with reflected bits.
    const fn power_of_x(mut exponent: usize) -> i64 {
        let mut value = 1 << 31;
        while exponent > 0 {
            value = (value >> 1) ^ ((value & 1) * 0x82f6_3b78);
            exponent -= 1;
        }
        value
    }
}
