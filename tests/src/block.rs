//! Self-describing test blocks. Each block identifies the write that produced it.
//!
//! ```text
//! 0 magic  8 slot u64  16 number u64  24 bytes that depend on slot and number  4088 crc64 of all before
//! ```

use anyhow::{bail, ensure};
use crc_fast::{CrcAlgorithm, checksum};

/// Block size in bytes.
pub const BLOCK: usize = 4096;
const MAGIC: &[u8; 8] = b"stortest";
const BODY: usize = BLOCK - 8;

/// Returns the block that write `number` stores in `slot`. Write numbers start at 1; a block of zeroes has
/// number 0.
pub fn fill(slot: u64, number: u64) -> Vec<u8> {
    let mut block = Vec::with_capacity(BLOCK);
    block.extend_from_slice(MAGIC);
    block.extend_from_slice(&slot.to_le_bytes());
    block.extend_from_slice(&number.to_le_bytes());
    let mut state = slot.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ number.wrapping_mul(0xD1B5_4A32_D192_ED03) | 1;
    while block.len() < BODY {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        block.extend_from_slice(&state.to_le_bytes());
    }
    block.extend_from_slice(&checksum(CrcAlgorithm::Crc64Nvme, &block).to_le_bytes());
    block
}

/// Returns the number of the write that produced a block. Fails if no write to this slot can have produced
/// it.
pub fn number(slot: u64, block: &[u8]) -> anyhow::Result<u64> {
    ensure!(
        block.len() == BLOCK,
        "invalid block length: {} bytes",
        block.len()
    );
    if block.iter().all(|byte| *byte == 0) {
        return Ok(0);
    }
    let word = |at: usize| {
        let mut bytes = [0_u8; 8];
        bytes
            .iter_mut()
            .zip(block.iter().skip(at))
            .for_each(|(to, from)| *to = *from);
        u64::from_le_bytes(bytes)
    };
    ensure!(
        block.starts_with(MAGIC),
        "slot {slot} contains data that no client wrote"
    );
    if word(8) != slot {
        bail!("slot {slot} contains data that was written to slot {}", word(8));
    }
    let number = word(16);
    ensure!(
        block == fill(slot, number),
        "slot {slot} contains a torn or corrupt write {number}"
    );
    Ok(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::unwrap_used, clippy::indexing_slicing)]
    fn block_identifies_its_write_and_corruption_is_detected() {
        let block = fill(7, 3);
        assert_eq!(block.len(), BLOCK);
        assert_eq!(number(7, &block).unwrap(), 3);
        assert_eq!(number(7, &[0; BLOCK]).unwrap(), 0);
        assert!(number(8, &block).is_err());
        for at in [0, 9, 17, 100, 4095] {
            let mut corrupt = block.clone();
            corrupt[at] ^= 1;
            assert!(number(7, &corrupt).is_err(), "byte {at}");
        }
        let mut torn = block;
        torn[2048..].copy_from_slice(&fill(7, 2)[2048..]);
        assert!(number(7, &torn).is_err());
    }
}
