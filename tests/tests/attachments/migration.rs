//! Live migration: QEMU moves a running VM from one node to another while both have the volume attached, as
//! KubeVirt does.
//!
//! The VM runs a boot sector that is stored on the volume. It cycles through a range of blocks and writes an
//! increasing number to each. Before each write it reads the block and compares it with its previous write.
//! QEMU emulates the CPU.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};
use stor_api::calls;
use stor_tests::block::BLOCK;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::Medium;
use stor_tests::volume::{self, Volume};
use stor_tests::{skip, wait};

use super::sharing::{OTHER, attach, wait_nodes};

const EMULATOR: &str = "qemu-system-x86_64";
/// Number of blocks that the VM writes to, and the index of the first.
const BLOCKS_PER_ROUND: usize = 256;
const FIRST_BLOCK: usize = 256;
/// The byte that the VM prints after every 64 blocks. Any other output is an error.
const PROGRESS_MARK: u8 = b'.';

/// The VM's program, in 16-bit machine code. A trailing comment describes the bytes that follow it.
const PROGRAM: [u8; 126] = [
    // ds, es, ss = 0; the stack is below the program; save the disk number
    0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xc0, 0x8e, 0xd0, 0xbc, 0x00, 0x7c, 0xfc, 0x88, 0x16, 0x86, 0x7c,
    // n = 0
    0x66, 0x31, 0xdb, // n += 1; offset = 1 MiB + (n % 256) blocks of eight sectors
    0x66, 0x43, 0x66, 0x0f, 0xb6, 0xc3, 0x66, 0xc1, 0xe0, 0x03, 0x66, 0x05, 0x00, 0x08, 0x00, 0x00, 0x66,
    0xa3, 0x7e, 0x7c, // read the block to 0x8000
    0xb8, 0x00, 0x42, 0xe8, 0x36, 0x00, // expected value = n - 256, or 0 in the first round
    0x66, 0x89, 0xd8, 0x66, 0x2d, 0x00, 0x01, 0x00, 0x00, 0x73, 0x03, 0x66, 0x31, 0xc0,
    // compare each of its 1024 words; fail on a mismatch
    0xbf, 0x00, 0x80, 0xb9, 0x00, 0x04, 0x66, 0xf3, 0xaf, 0x75, 0x29, // store n in each word
    0x66, 0x89, 0xd8, 0xbf, 0x00, 0x80, 0xb9, 0x00, 0x04, 0x66, 0xf3, 0xab, // write the block
    0xb8, 0x00, 0x43, 0xe8, 0x0b, 0x00, // after every 64th block, print '.' to port 0xe9; loop
    0xf6, 0xc3, 0x3f, 0x75, 0xb6, 0xb0, 0x2e, 0xe6, 0xe9, 0xeb, 0xb0,
    // subroutine: BIOS disk call; fail on an error
    0x8a, 0x16, 0x86, 0x7c, 0xbe, 0x76, 0x7c, 0xcd, 0x13, 0x72, 0x01, 0xc3,
    // failure: print 'E' to port 0xe9 and halt
    0xb0, 0x45, 0xe6, 0xe9, 0xf4, 0xeb, 0xfd, // disk address packet: eight sectors, at 0x8000
    0x10, 0x00, 0x08, 0x00, 0x00, 0x80, 0x00, 0x00,
];

/// The first block of the VM's disk, with the program and the boot signature.
fn boot_block() -> Vec<u8> {
    let mut block = PROGRAM.to_vec();
    block.resize(510, 0);
    block.extend([0x55, 0xaa]);
    block.resize(BLOCK, 0);
    block
}

/// A QEMU process. Dropping the value kills it.
struct Machine {
    process: Child,
    debug_log: PathBuf,
    control: BufReader<UnixStream>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The process may already have exited.
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

impl Machine {
    /// Starts QEMU. With `incoming`, it waits on that socket for a migration instead of booting.
    fn start(dir: &Path, name: &str, disk: &Medium, incoming: Option<&Path>) -> anyhow::Result<Self> {
        let Medium::Socket { path, export } = disk else {
            bail!("the disk is not served over NBD: {disk:?}");
        };
        let disk = json!({
            "driver": "nbd", "node-name": "disk", "export": export,
            "server": { "type": "unix", "path": path },
        });
        let (debug_log, control) = (dir.join(format!("{name}.said")), dir.join(format!("{name}.qmp")));
        let mut command = Command::new(EMULATOR);
        command
            .args([
                "-accel",
                "tcg",
                "-machine",
                "pc",
                "-nodefaults",
                "-display",
                "none",
                "-m",
                "16",
            ])
            .args(["-blockdev", &disk.to_string()])
            .args(["-device", "virtio-blk-pci,drive=disk,bootindex=0,share-rw=on"])
            .args(["-debugcon", &format!("file:{}", debug_log.display())])
            .args(["-qmp", &format!("unix:{},server=on,wait=off", control.display())])
            .stdin(Stdio::null());
        if let Some(incoming) = incoming {
            command.args(["-incoming", &format!("unix:{}", incoming.display())]);
        }
        let mut process = command.spawn().with_context(|| format!("starting {EMULATOR}"))?;
        let connected = wait::that(wait::LONG, "the emulator is listening", || {
            ensure!(process.try_wait()?.is_none(), "the emulator has exited");
            Ok(UnixStream::connect(&control).map_err(|error| error.to_string()))
        });
        let control = match connected {
            Ok(control) => BufReader::new(control),
            Err(error) => {
                process.kill()?;
                process.wait()?;
                return Err(error);
            }
        };
        control.get_ref().set_read_timeout(Some(wait::LONG))?;
        let mut machine = Self {
            process,
            debug_log,
            control,
        };
        machine.execute("qmp_capabilities", &json!({}))?;
        Ok(machine)
    }

    /// Executes a QMP command and returns its result. Other messages are skipped.
    fn execute(&mut self, command: &str, arguments: &Value) -> anyhow::Result<Value> {
        let request = json!({ "execute": command, "arguments": arguments });
        writeln!(self.control.get_mut(), "{request}")?;
        loop {
            let mut line = String::new();
            ensure!(self.control.read_line(&mut line)? > 0, "the emulator has exited");
            let message: Value = serde_json::from_str(&line)?;
            if let Some(result) = message.get("return") {
                return Ok(result.clone());
            }
            ensure!(message.get("error").is_none(), "{command}: {message}");
        }
    }

    fn query_status(&mut self, query: &str) -> anyhow::Result<String> {
        let result = self.execute(query, &json!({}))?;
        let status = result.get("status").and_then(Value::as_str);
        Ok(status.unwrap_or_default().to_owned())
    }

    /// Waits until the VM has written two more rounds.
    fn wait_progress(&self) -> anyhow::Result<()> {
        let done = || -> anyhow::Result<usize> {
            let output = std::fs::read(&self.debug_log).unwrap_or_default();
            ensure!(
                output.iter().all(|byte| *byte == PROGRESS_MARK),
                "the VM read wrong data or got an I/O error"
            );
            Ok(output.len())
        };
        // Two rounds, at one mark per 64 blocks.
        let goal = done()? + 2 * BLOCKS_PER_ROUND / 64;
        wait::until(wait::LONG, "the VM makes progress", || Ok(done()? >= goal))
    }
}

/// Checks that the disk contains the VM's last round of numbers, each in the correct block.
fn verify_disk(disk: &Medium) -> anyhow::Result<()> {
    let mut bytes = vec![0; BLOCKS_PER_ROUND * BLOCK];
    disk.open()?.read((FIRST_BLOCK * BLOCK) as u64, &mut bytes)?;
    let mut numbers = Vec::new();
    for (index, block) in bytes.chunks(BLOCK).enumerate() {
        let (words, _) = block.as_chunks::<4>();
        let number = u32::from_le_bytes(words[0]) as usize;
        ensure!(
            words.iter().all(|word| *word == words[0]),
            "block {index} is torn"
        );
        ensure!(
            number % BLOCKS_PER_ROUND == index,
            "block {index} contains {number}"
        );
        numbers.push(number);
    }
    let (min, max) = (numbers.iter().min(), numbers.iter().max());
    let (min, max) = (*min.context("no blocks")?, *max.context("no blocks")?);
    println!("the VM wrote {max} blocks");
    ensure!(
        max - min == BLOCKS_PER_ROUND - 1,
        "the last round is not consecutive: {min} to {max}"
    );
    Ok(())
}

/// Migrates a running VM from one node to the other, and then switches the volume over to that node.
pub(crate) fn check_live_migration(cluster: &Cluster) -> anyhow::Result<()> {
    if Command::new(EMULATOR).arg("--version").output().is_err() {
        skip::skipped("a live migration", "Debian's package qemu-system-x86");
        return Ok(());
    }
    let volume = Volume::create(cluster, "moving", volume::SIZE, &["s1", "s2"])?;
    let source_disk = attach(cluster, volume, CLIENT)?;
    source_disk.open()?.write(0, &boot_block())?;
    let dir = cluster.scratch();
    let mut source = Machine::start(&dir, "source", &source_disk, None)?;
    source.wait_progress()?;

    let target_disk = attach(cluster, volume, OTHER)?;
    let socket = dir.join("way");
    let mut target = Machine::start(&dir, "target", &target_disk, Some(&socket))?;
    let to = json!({ "uri": format!("unix:{}", socket.display()) });
    source.execute("migrate", &to)?;
    wait::that(wait::LONG, "the migration has completed", || {
        Ok(match source.query_status("query-migrate")?.as_str() {
            "completed" => Ok(()),
            "failed" => bail!("the migration failed"),
            other => Err(other.to_owned()),
        })
    })?;
    target.wait_progress()?;
    // The source node no longer needs the volume.
    drop(source);
    cluster.run(cluster.client().send(calls::detach(volume.name, CLIENT, false)))?;
    wait_nodes(volume, &[OTHER])?;
    target.wait_progress()?;
    target.execute("stop", &json!({}))?;
    ensure!(target.query_status("query-status")? == "paused");
    drop(target);
    verify_disk(&target_disk)?;
    volume.detach(OTHER)?;
    volume.check_replicas_identical()
}
