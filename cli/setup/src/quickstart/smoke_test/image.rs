//! A test image of reproducible pseudo-random data, for volumes that cannot be mounted.

use super::nbd::Nbd;
use crate::error::Failure;

const BLOCK: usize = 1 << 20;
const BLOCKS: u64 = 128;

/// Generates block `number` of the image.
fn block(number: u64) -> Vec<u8> {
    let mut bytes = vec![0_u8; BLOCK];
    blake3::Hasher::new()
        .update(&number.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

fn offset(number: u64) -> u64 {
    number << 20
}

/// Writes the image and returns its size.
pub(crate) fn write(nbd: &mut Nbd) -> Result<u64, Failure> {
    for number in 0..BLOCKS {
        nbd.write(offset(number), &block(number))?;
    }
    nbd.flush()?;
    Ok(offset(BLOCKS))
}

/// Reads the image back, verifies it and returns its size.
pub(crate) fn check(nbd: &mut Nbd) -> Result<u64, Failure> {
    let mut bytes = vec![0_u8; BLOCK];
    for number in 0..BLOCKS {
        nbd.read(offset(number), &mut bytes)?;
        if bytes != block(number) {
            return Err(Failure::failed(format!(
                "data mismatch in MiB {number} of the image"
            )));
        }
    }
    Ok(offset(BLOCKS))
}
