//! Reporting of tests that are skipped because the machine lacks a prerequisite. A skip names the missing
//! prerequisite and is appended to the file named by `STOR_TESTS_SKIPPED`, if that is set. `tests/run` sets
//! it and prints the file at the end.

use std::env;
use std::fmt::Display;
use std::fs::OpenOptions;
use std::io::Write as _;

/// Reports that a test, or a part of it, was skipped.
pub fn skipped(test: &str, missing: impl Display) {
    let line = format!("SKIPPED {test}: {missing}").replace('\n', " ");
    println!("{line}");
    record_skip(&line);
}

/// Appends the line of a skip to the file. Under nextest, a tab and the name of the running test follow, so
/// that the release gate can run that test again.
pub fn record_skip(line: &str) {
    let line = match (env::var("NEXTEST_BINARY_ID"), env::var("NEXTEST_TEST_NAME")) {
        (Ok(binary), Ok(test)) => format!("{line}\t{binary} {test}\n"),
        _ => format!("{line}\n"),
    };
    if let Some(path) = env::var_os("STOR_TESTS_SKIPPED") {
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        // One write, because other tests append at the same time.
        if let Err(error) = opened.and_then(|mut file| file.write_all(line.as_bytes())) {
            eprintln!("cannot record the skip in {}: {error}", path.display());
        }
    }
}
