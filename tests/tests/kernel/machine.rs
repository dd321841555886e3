//! Tests of the virtual machine itself, on whose behaviour the other tests rely.

use std::fs;
use std::path::Path;
use std::time::Duration;

use stor_tests::vm::{self, Setup, Share, Vm};
use stor_tests::{leftovers, process, skip, wait};

/// Runs `test` with its own directory, or skips it if this host cannot run a VM.
fn with(name: &str, test: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    if let Some(missing) = vm::missing() {
        skip::skipped(name, &missing);
        return Ok(());
    }
    let root = leftovers::new_root()?;
    let done = test(&root);
    leftovers::remove(&root);
    done
}

#[test]
fn vm_has_required_drivers() -> anyhow::Result<()> {
    with("vm_has_required_drivers", |root| {
        let mut vm = Vm::start(&Setup {
            disks: vec![vm::disk(&root.join("disk"), 300 << 20)?],
            ..Setup::default()
        })?;
        assert_ne!(
            vm.run("uname -r")?,
            fs::read_to_string("/proc/sys/kernel/osrelease")?
        );
        vm.run("modprobe nbd && test -b /dev/nbd0")?;
        vm.run("modprobe fuse && modprobe loop && test -c /dev/fuse && test -c /dev/loop-control")?;
        vm.run("modprobe dm-thin-pool && test -c /dev/mapper/control")?;
        if Path::new("/usr/sbin/lvm").exists() && Path::new("/usr/sbin/thin_check").exists() {
            vm.run("vgcreate -q vg /dev/ubda && lvcreate -q -L 200M -T vg/pool && lvcreate -q -V 1G -T vg/pool -n thin")?;
            vm.run("mkfs.xfs -q /dev/vg/thin && mount /dev/vg/thin /srv && fstrim /srv && umount /srv")?;
        }
        let failed = vm.try_run("echo said; echo complained >&2; exit 7")?;
        assert_eq!(
            (failed.status, failed.stdout.as_str(), failed.stderr.as_str()),
            (7, "said\n", "complained\n")
        );
        vm.power_off()
    })
}

#[test]
fn only_disks_and_shares_survive_power_cut() -> anyhow::Result<()> {
    with("only_disks_and_shares_survive_power_cut", |root| {
        let share = root.join("share");
        fs::create_dir(&share)?;
        fs::write(share.join("in"), "from the host")?;
        let setup = Setup {
            disks: vec![vm::disk(&root.join("disk"), 64 << 20)?],
            shares: vec![Share {
                host: share.clone(),
                guest: "/srv/share".into(),
            }],
            ..Setup::default()
        };
        let mut vm = Vm::start(&setup)?;
        let name = format!("/etc/stor-test-{}", std::process::id());
        vm.run("mkfs.ext4 -q /dev/ubda && mount /dev/ubda /srv/tree 2>/dev/null || { mkdir /srv/tree; mount /dev/ubda /srv/tree; }")?;
        vm.run(&format!(
            "cp /srv/share/in /srv/share/out; echo 1 >{name}; echo kept >/srv/tree/kept; sync"
        ))?;
        vm.run("echo lost >/srv/tree/lost")?;
        vm.cut_power();
        assert_eq!(fs::read_to_string(share.join("out"))?, "from the host");
        assert!(
            !Path::new(&name).exists(),
            "the VM wrote to the host's root file system"
        );
        let mut vm = Vm::start(&setup)?;
        vm.run("mkdir -p /srv/tree && mount /dev/ubda /srv/tree")?;
        assert_eq!(vm.run("cat /srv/tree/kept")?, "kept\n");
        assert_eq!(
            vm.run(&format!("ls /srv/tree/lost {name} 2>/dev/null || true"))?,
            ""
        );
        vm.power_off()
    })
}

#[test]
fn hung_command_times_out_and_drop_kills_all_processes() -> anyhow::Result<()> {
    with("hung_command_times_out_and_drop_kills_all_processes", |_| {
        let mut vm = Vm::start(&Setup::default())?;
        let error = vm
            .run_within(Duration::from_secs(2), "echo so far; sleep 1000")
            .unwrap_err();
        assert!(error.to_string().contains("so far"), "{error}");
        assert_eq!(vm.run("echo goes on")?, "goes on\n");
        let group = vm.pid();
        drop(vm);
        // On a busy host, a killed process takes a moment to exit.
        wait::that(wait::LONG, "all processes of the VM have exited", || {
            let left: Vec<_> = fs::read_dir("/proc")?
                .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
                .filter(|pid| process::group(*pid) == Some(group) && !process::has_exited(*pid))
                .collect();
            Ok(if left.is_empty() {
                Ok(())
            } else {
                Err(format!("{left:?}"))
            })
        })
    })
}
