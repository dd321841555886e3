//! libFuzzer target for the `sizes-and-names` entry of `stor_fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| stor_fuzz::run("sizes-and-names", input));
