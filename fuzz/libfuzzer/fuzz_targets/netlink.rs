//! libFuzzer target for the `netlink` entry of `stor_fuzz`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| stor_fuzz::run("netlink", input));
