//! `nbdinfo` checks of the handshake and the allocation map.

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::{Export, run, run_ok};

/// Checks the name, size, block sizes and capabilities of the export, using each of `nbdinfo`'s query modes.
pub fn check_info(export: &Export) -> anyhow::Result<()> {
    let size = run_ok("nbdinfo", &["--size", &export.uri()])?;
    ensure!(
        size.trim() == export.size.to_string(),
        "nbdinfo --size reports {size}, expected {}",
        export.size
    );

    let text = run_ok("nbdinfo", &[export.uri()])?;
    ensure!(
        text.contains("newstyle-fixed"),
        "no fixed newstyle negotiation:\n{text}"
    );
    ensure!(
        text.contains("using structured packets"),
        "no structured replies:\n{text}"
    );

    let json = run_ok("nbdinfo", &["--json", &export.uri()])?;
    let json: Value = serde_json::from_str(&json).context("cannot parse the output of nbdinfo --json")?;
    let info = json
        .pointer("/exports/0")
        .context("the output of nbdinfo --json contains no export")?;
    let number = |key: &str| info.get(key).and_then(Value::as_u64);
    ensure!(number("export-size") == Some(export.size), "wrong size in {info}");
    // With can_multi_conn, a flush on one connection covers the writes acknowledged on all connections.
    for key in [
        "can_flush",
        "can_fua",
        "can_trim",
        "can_zero",
        "can_df",
        "can_multi_conn",
    ] {
        ensure!(
            info.get(key) == Some(&Value::Bool(true)),
            "{key} is not offered: {info}"
        );
    }
    ensure!(
        info.get("is_read_only") == Some(&Value::Bool(false)),
        "the export is read-only: {info}"
    );
    let [minimum, preferred, maximum] = ["block_size_minimum", "block_size_preferred", "block_size_maximum"]
        .map(|key| number(key).unwrap_or(0));
    ensure!(
        minimum > 0 && preferred >= minimum && maximum >= 32 << 20,
        "invalid block sizes {minimum}/{preferred}/{maximum} in {info}"
    );
    let contexts = info.get("contexts").cloned().unwrap_or_default();
    ensure!(
        contexts.to_string().contains("base:allocation"),
        "no base:allocation in {info}"
    );

    let list = run_ok("nbdinfo", &["--list", &export.uri()])?;
    ensure!(
        list.contains(&format!("export=\"{}\"", export.name)),
        "the export is not listed:\n{list}"
    );
    Ok(())
}

/// Checks that the allocation map covers the export without gaps. Returns its extents as (start, length,
/// kind), where kind 0 is data and kind 3 is a hole that reads as zeroes.
pub fn check_map(export: &Export) -> anyhow::Result<Vec<(u64, u64, u64)>> {
    let json = run_ok("nbdinfo", &["--map", "--json", &export.uri()])?;
    let json: Value =
        serde_json::from_str(&json).context("cannot parse the output of nbdinfo --map --json")?;
    let mut extents = Vec::new();
    let mut end = 0;
    for extent in json.as_array().context("the map is not a list")? {
        let number = |key: &str| {
            extent
                .get(key)
                .and_then(Value::as_u64)
                .with_context(|| format!("no {key} in {extent}"))
        };
        let (offset, length, kind) = (number("offset")?, number("length")?, number("type")?);
        ensure!(offset == end && length > 0, "the map has a gap before {extent}");
        end = offset + length;
        extents.push((offset, length, kind));
    }
    ensure!(
        end == export.size,
        "the map ends at {end}, but the export size is {}",
        export.size
    );
    Ok(extents)
}

/// Checks that a request for an unknown export fails with an error and does not hang.
pub fn check_unknown_export(export: &Export) -> anyhow::Result<()> {
    let unknown = Export {
        name: "no-such-volume".into(),
        ..export.clone()
    };
    let outcome = run("nbdinfo", &[unknown.uri()])?;
    ensure!(
        !outcome.ok,
        "the server accepted an unknown export name:\n{}",
        outcome.stdout
    );
    ensure!(
        outcome.stderr.contains("no-such-volume") || outcome.stderr.contains("export"),
        "{}",
        outcome.stderr
    );
    Ok(())
}
