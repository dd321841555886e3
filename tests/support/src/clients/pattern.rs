//! Deterministic test data: a sparse file with pseudo-random content derived from a seed.

use std::fs::File;
use std::io::{BufWriter, Seek as _, SeekFrom, Write as _};
use std::path::Path;

use anyhow::Context as _;

/// Length in bytes of one run of data or one hole.
const RUN_LENGTH: u64 = 256 << 10;

/// Creates a file of `size` bytes with runs of data derived from `seed`. Every fourth run is a hole.
pub fn write_pattern(path: &Path, size: u64, seed: u64) -> anyhow::Result<()> {
    let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    file.set_len(size)?;
    let mut out = BufWriter::with_capacity(1 << 20, file);
    // xorshift64. The state must not be zero, so make it odd.
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    for (number, start) in (0..size).step_by(usize::try_from(RUN_LENGTH)?).enumerate() {
        if number % 4 == 3 {
            continue;
        }
        out.seek(SeekFrom::Start(start))?;
        for _ in 0..RUN_LENGTH.min(size - start) / 8 {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            out.write_all(&state.to_le_bytes())?;
        }
    }
    out.flush()
        .with_context(|| format!("cannot write {}", path.display()))
}
