//! Checks that copy whole images to and from an export.

use std::path::Path;

use anyhow::{Context as _, ensure};

use super::pattern::write_pattern;
use super::{Export, run, run_ok};

fn path_str(path: &Path) -> anyhow::Result<&str> {
    path.to_str()
        .with_context(|| format!("{} is not valid UTF-8", path.display()))
}

fn compare_files(one: &Path, other: &Path) -> anyhow::Result<()> {
    run_ok("cmp", &[path_str(one)?, path_str(other)?]).map(drop)
}

/// Copies an image to the export and back with `nbdcopy`, using several connections if the server allows it.
/// Then repeats this over the existing data.
pub fn check_nbdcopy(export: &Export, scratch: &Path) -> anyhow::Result<()> {
    let (source, copy) = (scratch.join("nbdcopy.in"), scratch.join("nbdcopy.out"));
    // The second round overwrites the first with different data.
    for seed in [1, 2] {
        write_pattern(&source, export.size, seed)?;
        run_ok("nbdcopy", &["--flush", path_str(&source)?, &export.uri()])?;
        run_ok("nbdcopy", &[&export.uri(), path_str(&copy)?])?;
        compare_files(&source, &copy)?;
    }
    std::fs::write(&source, vec![0; usize::try_from(export.size)?])?;
    run_ok(
        "nbdcopy",
        &[
            "--synchronous",
            "--connections=1",
            path_str(&source)?,
            &export.uri(),
        ],
    )?;
    run_ok(
        "nbdcopy",
        &[
            "--synchronous",
            "--connections=1",
            "--no-extents",
            &export.uri(),
            path_str(&copy)?,
        ],
    )?;
    compare_files(&source, &copy)
}

/// Runs `qemu-img convert` to and from raw and qcow2 files, and checks that `qemu-img compare` detects a
/// difference.
pub fn check_qemu_img(export: &Export, scratch: &Path) -> anyhow::Result<()> {
    let raw = scratch.join("qemu.raw");
    let qcow2 = scratch.join("qemu.qcow2");
    let back = scratch.join("qemu.back");
    let (raw, qcow2, back) = (path_str(&raw)?, path_str(&qcow2)?, path_str(&back)?);
    let uri = &export.uri();
    write_pattern(Path::new(raw), export.size, 3)?;

    run_ok("qemu-img", &["convert", "-n", "-f", "raw", "-O", "raw", raw, uri])?;
    run_ok("qemu-img", &["compare", "-f", "raw", "-F", "raw", raw, uri])?;
    run_ok("qemu-img", &["convert", "-f", "raw", "-O", "qcow2", uri, qcow2])?;
    run_ok("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", qcow2, uri])?;
    run_ok(
        "qemu-img",
        &["convert", "-n", "-f", "qcow2", "-O", "raw", qcow2, uri],
    )?;
    run_ok("qemu-img", &["convert", "-f", "raw", "-O", "raw", uri, back])?;
    compare_files(Path::new(raw), Path::new(back))?;

    run_ok(
        "qemu-io",
        &["-f", "raw", "-c", "write -P 0x5a 8192 4096", "-c", "flush", uri],
    )?;
    let outcome = run("qemu-img", &["compare", "-f", "raw", "-F", "raw", raw, uri])?;
    let expected = "Content mismatch at offset 8192!";
    ensure!(
        !outcome.ok && outcome.stdout.contains(expected),
        "qemu-img compare did not detect the difference: {outcome:?}"
    );
    Ok(())
}
