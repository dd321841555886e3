//! Reporting of tests that are skipped because the machine lacks a prerequisite. A skip names the missing
//! prerequisite and is appended to the file named by `STOR_TESTS_SKIPPED`, if that is set. `tests/run` sets
//! it and prints the file at the end.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "skips are reported in the test output"
)]

use std::fmt::Display;
use std::fs::OpenOptions;
use std::io::Write as _;

/// Reports that a test, or a part of it, was skipped.
pub fn skipped(test: &str, missing: impl Display) {
    let line = format!("SKIPPED {test}: {missing}").replace('\n', " ");
    println!("{line}");
    if let Some(path) = std::env::var_os("STOR_TESTS_SKIPPED") {
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        if let Err(error) = opened.and_then(|mut file| writeln!(file, "{line}")) {
            eprintln!("cannot record the skip in {}: {error}", path.display());
        }
    }
}
