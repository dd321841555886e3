//! libFuzzer target for the `nbd-block-status` entry of `stor_fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| stor_fuzz::run("nbd-block-status", input));
