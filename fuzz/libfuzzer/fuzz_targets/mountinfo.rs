//! libFuzzer target for the `mountinfo` entry of `stor_fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| stor_fuzz::run("mountinfo", input));
