//! Checks of the manual against the source: links, health codes, event kinds and configuration keys.
//!
//! The CLI and metric references are checked in the crates that define them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use stor_tests::cluster::built;

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// The files below `path` with an extension, and their contents. Skips tests.
fn files(path: &Path, extension: &str) -> anyhow::Result<Vec<(PathBuf, String)>> {
    let mut found = Vec::new();
    if path
        .file_stem()
        .is_some_and(|stem| stem.to_string_lossy().ends_with("tests"))
    {
        return Ok(found);
    }
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            found.extend(files(&entry?.path(), extension)?);
        }
    } else if path.extension().is_some_and(|actual| actual == extension) {
        found.push((path.to_owned(), fs::read_to_string(path)?));
    }
    Ok(found)
}

/// The product code below `path`, without comments and unit tests.
fn code(path: &str) -> anyhow::Result<String> {
    let files = files(&repository(path), "rs")?;
    let lines = files
        .iter()
        .flat_map(|(_, text)| text.lines().take_while(|line| *line != "mod tests {"));
    Ok(lines
        .map(str::trim)
        .filter(|line| !line.starts_with("//"))
        .collect())
}

/// The cells of each table row that begins with a name in backquotes, without the backquotes.
fn rows(text: &str) -> Vec<Vec<&str>> {
    let rows = text.lines().filter(|line| line.starts_with("| `"));
    rows.map(|row| {
        row.split('|')
            .skip(1)
            .map(|cell| cell.trim().trim_matches('`'))
            .collect()
    })
    .collect()
}

fn documented(page: &str) -> anyhow::Result<BTreeSet<String>> {
    let text = fs::read_to_string(repository(page))?;
    Ok(rows(&text)
        .iter()
        .filter_map(|row| row.first())
        .map(ToString::to_string)
        .collect())
}

#[test]
fn health_codes_match_the_source() -> anyhow::Result<()> {
    let code = code("controller/decisions/src/status")?;
    let is_code = |text: &&str| text.len() > 3 && text.bytes().all(|c| c.is_ascii_uppercase() || c == b'_');
    let codes = code
        .split('"')
        .filter(is_code)
        .filter(|text| *text != "CARGO_PKG_VERSION");
    let codes: BTreeSet<String> = codes.map(Into::into).collect();
    let documented = documented("docs/reference/health-codes.md")?;
    let differences: Vec<_> = codes.symmetric_difference(&documented).collect();
    ensure!(
        differences.is_empty(),
        "only in the source or only in health-codes.md: {differences:?}"
    );
    Ok(())
}

#[test]
fn event_kinds_match_the_source() -> anyhow::Result<()> {
    let code = code("controller/catalogue/src")?;
    let documented = documented("docs/reference/events.md")?;
    for kind in &documented {
        ensure!(
            code.contains(&format!("\"{kind}\"")),
            "events.md has {kind}, and the source does not"
        );
    }
    // Nearly every event is recorded with its kind directly after its severity.
    let code = code
        .replace(".info(", "Severity::Info,")
        .replace(".warn(", "Severity::Warning,");
    let kinds = code.split("Severity::").skip(1).filter_map(|rest| {
        let after = rest.trim_start_matches(char::is_alphabetic).strip_prefix(',')?;
        after.trim_start().strip_prefix('"')?.split('"').next()
    });
    let kinds: BTreeSet<&str> = kinds
        .filter(|kind| !kind.is_empty() && !kind.contains(' '))
        .collect();
    ensure!(
        kinds.len() > documented.len() / 2,
        "only {} kinds were found in the source",
        kinds.len()
    );
    let missing: Vec<_> = kinds.iter().filter(|kind| !documented.contains(**kind)).collect();
    ensure!(missing.is_empty(), "not in events.md: {missing:?}");
    Ok(())
}

/// `deploy/config/check` verifies that the example files have every key.
#[test]
fn configuration_reference_matches_the_programs() -> anyhow::Result<()> {
    let page = fs::read_to_string(repository("docs/reference/configuration.md"))?;
    for (name, commands) in [
        ("controller", &["init", "join"][..]),
        ("satellite", &["run"]),
        ("csi", &["controller", "node"]),
    ] {
        let heading = format!("stor-{name}\n");
        let section = page.split("\n## ").find(|section| section.starts_with(&heading));
        let rows = rows(section.context("missing section")?);
        let example = fs::read_to_string(repository(&format!("deploy/config/{name}.toml")))?;
        let keys = example
            .lines()
            .filter_map(|line| line.trim_start_matches('#').split_once(" = "));
        let keys: BTreeSet<&str> = keys
            .map(|(key, _)| key)
            .filter(|key| !key.contains(' '))
            .collect();
        let listed: BTreeSet<&str> = rows.iter().filter_map(|row| row.first().copied()).collect();
        ensure!(
            keys == listed,
            "stor-{name} has {keys:?}, and the page has {listed:?}"
        );

        let mut help = String::new();
        for command in commands {
            let mut program = Command::new(built(&format!("stor-{name}"))?);
            help.push_str(str::from_utf8(
                &program.args([command, "--help"]).env_clear().output()?.stdout,
            )?);
        }
        for row in rows {
            let [key, variable, default, ..] = row[..] else {
                anyhow::bail!("short row: {row:?}");
            };
            let flag = key.replace('_', "-");
            let mut entries = help.split("\n      --");
            let entry = entries.find(|entry| entry.split_whitespace().next() == Some(&flag));
            let entry = entry
                .context("no such flag")?
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ");
            ensure!(
                entry.contains(&format!("[env: {variable}=")),
                "the variable of {key}: {entry}"
            );
            let is_literal = !["", "false"].contains(&default) && !default.contains(' ');
            let has_default = entry.contains(&format!("[default: {default}]"));
            ensure!(
                has_default || !is_literal || default.contains('_'),
                "the default of {key}: {entry}"
            );
        }
    }
    Ok(())
}

/// The anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let text = heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .replace(' ', "-");
    text.chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_'))
        .collect()
}

#[test]
fn links_lead_to_existing_pages_and_headings() -> anyhow::Result<()> {
    let mut broken = Vec::new();
    for root in ["docs", "README.md", "CONTRIBUTING.md", "SECURITY.md"] {
        for (page, text) in files(&repository(root), "md")? {
            let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            for link in links.filter(|link| !link.contains("://")) {
                let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
                let target = if file.is_empty() {
                    page.clone()
                } else {
                    page.with_file_name(file)
                };
                let has_heading = |text: String| {
                    text.lines()
                        .any(|line| line.starts_with('#') && anchor(line) == fragment)
                };
                if !target.exists()
                    || !(fragment.is_empty() || fs::read_to_string(&target).is_ok_and(has_heading))
                {
                    broken.push(format!("{}: {link}", page.display()));
                }
            }
        }
    }
    ensure!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    Ok(())
}
