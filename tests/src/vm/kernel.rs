//! Kernels for virtual machines.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use super::Setup;
use crate::network::Tap;

/// The kernel from Debian 12's `user-mode-linux` package.
const PACKAGED: &str = "/usr/bin/linux.uml";
/// The module directory of the packaged kernel.
const PACKAGED_MODULES: &str = "/usr/lib/uml/modules";
/// Environment variable that selects the kernel for all tests that do not need a specific one.
const KERNEL_VARIABLE: &str = "STOR_TESTS_KERNEL";
/// Environment variable with the output directory of `tests/kernels/build`.
const KERNEL_DIR_VARIABLE: &str = "STOR_TESTS_KERNELS";

/// The emulator for stock kernels.
const EMULATOR: &str = "/usr/bin/qemu-system-x86_64";

/// The paths and settings needed to boot a VM.
pub(super) struct Boot<'a> {
    /// The VM's working directory on the host.
    pub(super) root: &'a Path,
    /// The VM's init script.
    pub(super) init: &'a Path,
    /// The directory through which the test and the VM exchange jobs and results.
    pub(super) jobs: &'a Path,
    /// The build directory with the binaries.
    pub(super) build: &'a Path,
    /// The kernel, memory, disks and shared directories.
    pub(super) setup: &'a Setup,
    /// The VM's port, if it is on a network.
    pub(super) tap: Option<&'a Tap>,
}

fn user_mode(command: &mut Command, kernel: &Path, boot: &Boot<'_>) {
    command
        .arg(kernel)
        .arg(format!("mem={}M", boot.setup.memory))
        .args([
            "root=/dev/root",
            "rootfstype=hostfs",
            "rootflags=/",
            "ro",
            "quiet",
            "panic=-1",
        ])
        .arg(format!("init={}", boot.init.display()))
        .arg(format!("uml_dir={}/", boot.root.display()))
        .args([
            "umid=vm",
            "con=null",
            "con0=null,fd:1",
            "con1=fd:0,null",
            "ssl=null",
        ]);
    for (number, disk) in boot.setup.disks.iter().enumerate() {
        command.arg(format!("ubd{number}={}", disk.display()));
    }
    if let Some(Tap { interface, index, .. }) = boot.tap {
        // Without `gro`, the driver drops segments that exceed the MTU, which the bridge does not split.
        command.arg(format!(
            "vec0:transport=tap,ifname={interface},gro=1,mac=02:00:00:00:00:{index:02x}"
        ));
    }
}

/// Adds the qemu command line for a stock kernel. The VM has one CPU, because it occasionally hangs with two
/// emulated CPUs. While it is busy, its clock advances one nanosecond per instruction, however long the host
/// takes. With the host's clock, Stor's own timeouts would expire: 5 s for a snapshot and 10 s for a write.
fn emulated(command: &mut Command, stock: &Path, boot: &Boot<'_>) {
    let line = format!(
        "console=ttyS0 quiet panic=-1 STOR_INIT={} STOR_MODULES={} STOR_CONSOLE=/dev/ttyS1",
        boot.init.display(),
        stock.join("modules").display()
    );
    command
        .arg(EMULATOR)
        .args([
            "-accel",
            "tcg",
            "-cpu",
            "max",
            "-smp",
            "1",
            "-nodefaults",
            "-no-reboot",
        ])
        .args(["-icount", "shift=0"])
        .args(["-display", "none", "-m", &format!("{}M", boot.setup.memory)])
        .arg("-kernel")
        .arg(stock.join("vmlinuz"))
        .arg("-initrd")
        .arg(stock.join("initrd.gz"))
        .args(["-append", &line])
        .args([
            "-chardev",
            "file,id=log,path=/dev/stderr",
            "-serial",
            "chardev:log",
        ])
        .args(["-chardev", "stdio,id=jobs,signal=off", "-serial", "chardev:jobs"]);
    let mut share = |tag: &str, directory: &Path, options: &str| {
        let directory = directory.display();
        command.arg("-fsdev").arg(format!(
            "local,id={tag},path={directory},security_model=none,multidevs=remap{options}"
        ));
        command.arg("-device");
        command.arg(format!("virtio-9p-pci,fsdev={tag},mount_tag={tag}"));
    };
    share("root", Path::new("/"), ",readonly=on");
    share("jobs", boot.jobs, "");
    share("build", boot.build, ",readonly=on");
    for (number, one) in boot.setup.shares.iter().enumerate() {
        share(&format!("share{number}"), &one.host, "");
    }
    for (number, disk) in boot.setup.disks.iter().enumerate() {
        let file = disk.display();
        command.arg("-drive");
        command.arg(format!(
            "if=none,id=d{number},format=raw,discard=unmap,file={file}"
        ));
        command.arg("-device");
        command.arg(format!("virtio-blk-pci,drive=d{number},serial=disk{number}"));
    }
}

/// Machine code in user-mode kernels before Linux 6.13 that calls `PTRACE_SETREGSET` with a register size of
/// 2,696 bytes. The host kernel requires the full size for its CPU, which is larger with AMX.
const SET_REGISTERS: [u8; 9] = [0x88, 0x0a, 0, 0, 0xbf, 0x05, 0x42, 0, 0];
/// The same code with a size of 16 KiB, which covers all registers. The additional contents do not matter,
/// because the VM never uses those registers.
const SET_ALL_REGISTERS: [u8; 9] = [0, 0x40, 0, 0, 0xbf, 0x05, 0x42, 0, 0];

/// Returns the user-mode kernel or, if the CPU has AMX, a patched copy in `root` that runs on it.
fn patch_for_amx(kernel: &Path, root: &Path) -> anyhow::Result<PathBuf> {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    if !cpuinfo.contains(" amx_tile") {
        return Ok(kernel.to_owned());
    }
    let mut program = fs::read(kernel)?;
    let size = SET_REGISTERS.len();
    let offsets: Vec<_> = (0..program.len().saturating_sub(size))
        .filter(|at| program.get(*at..*at + size) == Some(&SET_REGISTERS))
        .collect();
    // Newer kernels query the register size and have nothing to patch.
    for offset in offsets {
        if let Some(part) = program.get_mut(offset..offset + size) {
            part.copy_from_slice(&SET_ALL_REGISTERS);
        }
    }
    let copy = root.join("linux");
    fs::write(&copy, program)?;
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o755))?;
    Ok(copy)
}

/// The kernel that a VM boots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kernel {
    /// Linux 6.1 from the `user-mode-linux` package, with nbd and device-mapper as modules.
    Packaged,
    /// A kernel produced by `tests/kernels/build`, identified by its name there. `uml-6.12` also has ublk,
    /// NVMe and NFS 4.2, all built in. `stock-6.12` is Debian's stock kernel, which runs in qemu.
    Built(String),
}

impl Kernel {
    /// The kernel selected in the environment, or else the packaged kernel.
    pub fn chosen() -> Self {
        match env::var(KERNEL_VARIABLE) {
            Ok(name) if !name.is_empty() => Self::Built(name),
            _ => Self::Packaged,
        }
    }

    /// The user-mode kernel with every driver in `tests/kernels/uml.config`.
    pub fn complete() -> Self {
        Self::Built("uml-6.12".to_owned())
    }

    /// A kernel that supports ublk.
    pub fn with_ublk() -> Self {
        match Self::chosen() {
            Self::Packaged => Self::complete(),
            built @ Self::Built(_) => built,
        }
    }

    /// The kernel's directory, if it is a stock kernel that runs in the emulator.
    fn stock(&self) -> Option<PathBuf> {
        match self {
            Self::Built(name) if name.starts_with("stock-") => Some(kernels().join(name)),
            _ => None,
        }
    }

    /// The factor by which timeouts are extended for this kernel, relative to user-mode Linux.
    pub(super) fn slowness(&self) -> u32 {
        if self.stock().is_some() { 8 } else { 1 }
    }

    /// The path of the kernel image.
    fn file(&self) -> PathBuf {
        match (self, self.stock()) {
            (_, Some(stock)) => stock.join("vmlinuz"),
            (Self::Packaged, _) => PACKAGED.into(),
            (Self::Built(name), _) => kernels().join(name).join("linux"),
        }
    }

    /// The command that boots the kernel. Standard input is the second console; standard output and standard
    /// error carry the log.
    pub(super) fn command(&self, boot: &Boot<'_>) -> anyhow::Result<Command> {
        let mut command = Command::new("setpriv");
        // Use SIGTERM: the kernel's helper processes exit with it only if it can terminate them itself.
        command.args(["--pdeathsig", "TERM", "--"]);
        if let Some(tap) = boot.tap {
            anyhow::ensure!(self.stock().is_none(), "only user-mode Linux can join a network");
            command
                .arg("nsenter")
                .arg(format!("--net={}", tap.namespace.display()));
        }
        match self.stock() {
            Some(stock) => emulated(&mut command, &stock, boot),
            None => user_mode(&mut command, &patch_for_amx(&self.file(), boot.root)?, boot),
        }
        Ok(command)
    }

    /// What the host lacks to run this kernel; `None` if nothing is missing.
    pub fn missing(&self) -> Option<String> {
        let lacks = |path: &str| !Path::new(path).exists();
        match self {
            Self::Packaged if lacks(PACKAGED) || lacks(PACKAGED_MODULES) => {
                return Some(format!("{PACKAGED} (Debian's package user-mode-linux)"));
            }
            Self::Built(name) if !self.file().exists() => {
                return Some(format!("the kernel {name} (tests/kernels/build {name})"));
            }
            _ => {}
        }
        let mut tools = vec![
            "/usr/sbin/insmod",
            "/usr/sbin/ip",
            "/usr/bin/setpriv",
            "/bin/bash",
        ];
        if self.stock().is_some() {
            tools.push(EMULATOR);
        }
        let tools: Vec<_> = tools.into_iter().filter(|path| lacks(path)).collect();
        (!tools.is_empty()).then(|| tools.join(", "))
    }
}

fn kernels() -> PathBuf {
    if let Some(directory) = env::var_os(KERNEL_DIR_VARIABLE) {
        return directory.into();
    }
    let home = env::var_os("HOME").unwrap_or_else(|| "/root".into());
    PathBuf::from(home).join(".cache/stor/kernels")
}
