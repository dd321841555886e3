//! `qemu-io` checks: individual requests, as QEMU's block layer sends them for a virtual machine.

use anyhow::ensure;

use super::{Export, run, run_ok};

fn qemu_io(export: &Export, commands: &[&str]) -> anyhow::Result<()> {
    let mut args = vec![
        "-f".to_owned(),
        "raw".to_owned(),
        "-d".to_owned(),
        "unmap".to_owned(),
    ];
    args.extend(
        commands
            .iter()
            .flat_map(|command| ["-c".to_owned(), (*command).to_owned()]),
    );
    args.push(export.uri());
    let out = run_ok("qemu-io", &args)?;
    // In some versions, `read -P` prints a mismatch but exits with status zero.
    ensure!(
        !out.contains("Pattern verification failed"),
        "the data read differs from the data written:\n{out}"
    );
    ensure!(!out.to_lowercase().contains("failed"), "{out}");
    Ok(())
}

/// Checks writes, reads, discards, zeroing, flushes and FUA writes, including the first and the last byte of
/// the export. Each group of commands uses a new connection, so data written on one connection is read on
/// another.
pub fn check_qemu_io(export: &Export) -> anyhow::Result<()> {
    let last = export.size - 65_536;
    let write_last = format!("write -P 0xab {last} 65536");
    let read_last = format!("read -P 0xab {last} 65536");
    qemu_io(
        export,
        &["write -P 0x11 0 1M", "write -P 0x22 64k 4k", &write_last, "flush"],
    )?;
    qemu_io(
        export,
        &[
            "read -P 0x11 0 64k",
            "read -P 0x22 64k 4k",
            "read -P 0x11 68k 956k",
            &read_last,
        ],
    )?;
    // -z writes zeroes, -u allows deallocation, -f is FUA, -n fails unless zeroing is fast.
    qemu_io(
        export,
        &[
            "write -z 4k 8k",
            "write -z -u 128k 64k",
            "write -f -P 0x33 256k 4k",
            "write -z -f 512k 4k",
        ],
    )?;
    qemu_io(
        export,
        &[
            "read -P 0x11 0 4k",
            "read -P 0 4k 8k",
            "read -P 0 128k 64k",
            "read -P 0x33 256k 4k",
            "read -P 0 512k 4k",
            "read -P 0x11 516k 4k",
        ],
    )?;
    qemu_io(
        export,
        &[
            "discard 0 256k",
            "flush",
            "write -P 0x44 0 4k",
            "read -P 0x44 0 4k",
        ],
    )?;
    // Many concurrent requests.
    let writes: Vec<String> = (0..32)
        .map(|at| format!("aio_write -P {} {}k 4k", at + 1, 1024 + 4 * at))
        .chain(["aio_flush".to_owned()])
        .collect();
    qemu_io(export, &writes.iter().map(String::as_str).collect::<Vec<_>>())?;
    let reads: Vec<String> = (0..32)
        .map(|at| format!("read -P {} {}k 4k", at + 1, 1024 + 4 * at))
        .collect();
    qemu_io(export, &reads.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Checks that a read-only export can be read and cannot be opened for writing.
pub fn check_read_only(export: &Export) -> anyhow::Result<()> {
    let uri = &export.uri();
    run_ok("qemu-io", &["-r", "-f", "raw", "-c", "read 0 4k", uri])?;
    let outcome = run("qemu-io", &["-f", "raw", "-c", "write 0 4k", uri])?;
    ensure!(
        !outcome.ok,
        "a read-only export was opened for writing:\n{}",
        outcome.stdout
    );
    Ok(())
}
