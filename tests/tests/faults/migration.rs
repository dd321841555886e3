//! A live migration: QEMU moves a running guest from one node to the other, both with the same volume, as KubeVirt does.
//!
//! The guest is a boot sector on the volume itself. It writes one block after the other, each with the next number, round and round, and
//! before each write it reads the block and compares it with what it wrote there the last time. QEMU emulates the processor.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};
use stor_tests::block::BLOCK;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::Medium;
use stor_tests::volume::{self, Volume};
use stor_tests::{skip, wait};

use super::sharing::{OTHER, attach, wait_nodes};

const EMULATOR: &str = "qemu-system-x86_64";
/// Blocks the guest writes to, and the first of them.
const ROUND: usize = 256;
const FIRST: usize = 256;
/// What it says after 64 blocks, and when something is not as it should be.
const GOES_ON: u8 = b'.';

/// The guest's program, 16 bit.
const PROGRAM: [u8; 126] = [
    // ds, es, ss = 0; the stack is below; the disk's number is kept
    0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xc0, 0x8e, 0xd0, 0xbc, 0x00, 0x7c, 0xfc, 0x88, 0x16, 0x86, 0x7c,
    // n = 0
    0x66, 0x31, 0xdb, // n += 1; the place is 1 MiB + (n % 256) blocks of eight sectors
    0x66, 0x43, 0x66, 0x0f, 0xb6, 0xc3, 0x66, 0xc1, 0xe0, 0x03, 0x66, 0x05, 0x00, 0x08, 0x00, 0x00, 0x66,
    0xa3, 0x7e, 0x7c, // read it to 0x8000
    0xb8, 0x00, 0x42, 0xe8, 0x36, 0x00, // it must hold n - 256, or zeroes the first time round
    0x66, 0x89, 0xd8, 0x66, 0x2d, 0x00, 0x01, 0x00, 0x00, 0x73, 0x03, 0x66, 0x31, 0xc0,
    // in each of its 1024 words, or: E
    0xbf, 0x00, 0x80, 0xb9, 0x00, 0x04, 0x66, 0xf3, 0xaf, 0x75, 0x29, // n into each
    0x66, 0x89, 0xd8, 0xbf, 0x00, 0x80, 0xb9, 0x00, 0x04, 0x66, 0xf3, 0xab, // write it
    0xb8, 0x00, 0x43, 0xe8, 0x0b, 0x00, // every 64th time a full stop on port 0xe9; go on
    0xf6, 0xc3, 0x3f, 0x75, 0xb6, 0xb0, 0x2e, 0xe6, 0xe9, 0xeb, 0xb0,
    // the BIOS's disk call; an error: E
    0x8a, 0x16, 0x86, 0x7c, 0xbe, 0x76, 0x7c, 0xcd, 0x13, 0x72, 0x01, 0xc3,
    // E on port 0xe9, and halt
    0xb0, 0x45, 0xe6, 0xe9, 0xf4, 0xeb, 0xfd, // eight sectors, at 0x8000
    0x10, 0x00, 0x08, 0x00, 0x00, 0x80, 0x00, 0x00,
];

/// The first block of its disk.
fn boot_block() -> Vec<u8> {
    let mut block = PROGRAM.to_vec();
    block.resize(510, 0);
    block.extend([0x55, 0xaa]);
    block.resize(BLOCK, 0);
    block
}

/// A virtual machine. It ends with this value.
struct Machine {
    process: Child,
    said: PathBuf,
    control: BufReader<UnixStream>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        // It may have ended.
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

impl Machine {
    /// `incoming`: waits there for a guest that comes from another machine.
    fn start(place: &Path, name: &str, disk: &Medium, incoming: Option<&Path>) -> anyhow::Result<Self> {
        let Medium::Socket { path, export } = disk else {
            bail!("the disk is not served over NBD: {disk:?}");
        };
        let disk = json!({
            "driver": "nbd", "node-name": "disk", "export": export,
            "server": { "type": "unix", "path": path },
        });
        let (said, control) = (
            place.join(format!("{name}.said")),
            place.join(format!("{name}.qmp")),
        );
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
            .args(["-debugcon", &format!("file:{}", said.display())])
            .args(["-qmp", &format!("unix:{},server=on,wait=off", control.display())])
            .stdin(Stdio::null());
        if let Some(incoming) = incoming {
            command.args(["-incoming", &format!("unix:{}", incoming.display())]);
        }
        let mut process = command.spawn().with_context(|| format!("starting {EMULATOR}"))?;
        let connected = wait::that(wait::LONG, "the emulator listens", || {
            ensure!(process.try_wait()?.is_none(), "the emulator has ended");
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
            said,
            control,
        };
        machine.ask("qmp_capabilities", &json!({}))?;
        Ok(machine)
    }

    /// Has the emulator do something; what else it tells is passed over.
    fn ask(&mut self, what: &str, arguments: &Value) -> anyhow::Result<Value> {
        let ask = json!({ "execute": what, "arguments": arguments });
        writeln!(self.control.get_mut(), "{ask}")?;
        loop {
            let mut line = String::new();
            ensure!(self.control.read_line(&mut line)? > 0, "the emulator has ended");
            let said: Value = serde_json::from_str(&line)?;
            if let Some(answer) = said.get("return") {
                return Ok(answer.clone());
            }
            ensure!(said.get("error").is_none(), "{what}: {said}");
        }
    }

    fn is(&mut self, query: &str) -> anyhow::Result<String> {
        let answer = self.ask(query, &json!({}))?;
        let status = answer.get("status").and_then(Value::as_str);
        Ok(status.unwrap_or_default().to_owned())
    }

    /// Waits until the guest has done more.
    fn goes_on(&self) -> anyhow::Result<()> {
        let done = || -> anyhow::Result<usize> {
            let said = std::fs::read(&self.said).unwrap_or_default();
            ensure!(
                said.iter().all(|byte| *byte == GOES_ON),
                "the guest read what it had not written, or got an error"
            );
            Ok(said.len())
        };
        // Two rounds.
        let goal = done()? + 2 * ROUND / 64;
        wait::until(wait::LONG, "the guest goes on", || Ok(done()? >= goal))
    }
}

/// What the guest left: the last numbers, each in its place.
fn holds(disk: &Medium) -> anyhow::Result<()> {
    let mut bytes = vec![0; ROUND * BLOCK];
    disk.open()?.read((FIRST * BLOCK) as u64, &mut bytes)?;
    let mut numbers = Vec::new();
    for (place, block) in bytes.chunks(BLOCK).enumerate() {
        let (words, _) = block.as_chunks::<4>();
        let number = u32::from_le_bytes(words[0]) as usize;
        ensure!(
            words.iter().all(|word| *word == words[0]),
            "block {place} is torn"
        );
        ensure!(number % ROUND == place, "block {place} holds {number}");
        numbers.push(number);
    }
    let (least, most) = (numbers.iter().min(), numbers.iter().max());
    let (least, most) = (*least.context("none")?, *most.context("none")?);
    println!("the guest wrote {most} blocks");
    ensure!(most - least == ROUND - 1, "the last ones are {least} to {most}");
    Ok(())
}

/// Moves a running guest from one node to the other, and the volume behind it.
pub(crate) fn a_guest_moves(cluster: &Cluster) -> anyhow::Result<()> {
    if Command::new(EMULATOR).arg("--version").output().is_err() {
        skip::skipped("a live migration", "Debian's package qemu-system-x86");
        return Ok(());
    }
    let volume = Volume::create(cluster, "moving", volume::SIZE, &["s1", "s2"])?;
    let here = attach(cluster, volume, CLIENT)?;
    here.open()?.write(0, &boot_block())?;
    let place = cluster.scratch();
    let mut source = Machine::start(&place, "source", &here, None)?;
    source.goes_on()?;

    let there = attach(cluster, volume, OTHER)?;
    let way = place.join("way");
    let mut target = Machine::start(&place, "target", &there, Some(&way))?;
    let to = json!({ "uri": format!("unix:{}", way.display()) });
    source.ask("migrate", &to)?;
    wait::that(wait::LONG, "the guest has moved", || {
        Ok(match source.is("query-migrate")?.as_str() {
            "completed" => Ok(()),
            "failed" => bail!("the migration failed"),
            other => Err(other.to_owned()),
        })
    })?;
    target.goes_on()?;
    // Its old node has no more to do with it.
    drop(source);
    cluster.run(cluster.client().detach(volume.name, CLIENT, false))?;
    wait_nodes(volume, &[OTHER])?;
    target.goes_on()?;
    target.ask("stop", &json!({}))?;
    ensure!(target.is("query-status")? == "paused");
    drop(target);
    holds(&there)?;
    volume.detach(OTHER)?;
    volume.copies_are_equal()
}
