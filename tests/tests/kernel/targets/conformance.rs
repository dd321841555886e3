//! libiscsi's conformance suites.

use anyhow::{Context as _, ensure};
use stor_tests::clients;

use super::initiator::ISCSI;
use super::rig::Rig;

const SUITES: [&str; 8] = [
    "Read6", "Read10", "Read12", "Read16", "Write10", "Write12", "Write16", "Unmap",
];

/// Runs the suites from the test's own machine. They overwrite the volume.
pub(super) fn check(rig: &mut Rig<'_>) -> anyhow::Result<()> {
    let url = format!(
        "iscsi://{}%{}@{}/{}/0",
        ISCSI.initiator,
        rig.secret(ISCSI)?,
        rig.address(ISCSI)?,
        rig.target(ISCSI)?.qualified_name
    );
    for suite in SUITES {
        let test = format!("--test=SCSI.{suite}");
        let output = clients::run_ok(
            "iscsi-test-cu",
            &["--dataloss", "-i", ISCSI.initiator, &test, &url],
        )?;
        let passed = count_passed(&output).with_context(|| format!("suite {suite}:\n{output}"))?;
        println!("{suite}: {passed} tests passed");
    }
    Ok(())
}

/// Fails unless every test ran and passed. The tool's own summary counts a skipped test as passed.
fn count_passed(output: &str) -> anyhow::Result<usize> {
    let (tests, summary) = output.split_once("Run Summary:").context("no summary")?;
    let tests: Vec<_> = tests.split("  Test: ").skip(1).collect();
    for test in &tests {
        let (body, _) = test
            .split_once("passed")
            .with_context(|| format!("failed: {test}"))?;
        ensure!(!body.contains("[SKIPPED]"), "skipped: {test}");
    }
    let count = tests.len();
    let summary = summary.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(
        count > 0 && summary.contains(&format!("tests {count} {count} {count} 0 0")),
        "not every test passed"
    );
    Ok(count)
}
