//! Prints the time that the cipher takes for 4 KiB: the fastest of many rounds, to exclude other load.

#![allow(clippy::print_stdout)]

use std::hint::black_box;
use std::time::Instant;

use stor_encryption::{Cipher, DataKey, Result};

const ROUNDS: u32 = 200;
const REQUESTS_PER_ROUND: u32 = 100;

fn microseconds(mut request: impl FnMut()) -> f64 {
    let rounds = (0..ROUNDS).map(|_| {
        let start = Instant::now();
        (0..REQUESTS_PER_ROUND).for_each(|_| request());
        start.elapsed()
    });
    rounds.min().unwrap_or_default().as_secs_f64() * 1e6 / f64::from(REQUESTS_PER_ROUND)
}

fn main() -> Result<()> {
    for sector_size in [4096, 512] {
        let cipher = Cipher::new(&DataKey::generate()?, sector_size);
        let mut data = [1; 4096];
        let encrypt = microseconds(|| cipher.encrypt(0, black_box(&mut data)));
        let decrypt = microseconds(|| cipher.decrypt(0, black_box(&mut data)));
        println!("{sector_size}-byte sectors: encrypt {encrypt:.2} µs, decrypt {decrypt:.2} µs per 4 KiB");
    }
    Ok(())
}
