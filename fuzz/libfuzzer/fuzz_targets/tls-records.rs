//! libFuzzer target for the `tls-records` entry of `stor_fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| stor_fuzz::run("tls-records", input));
