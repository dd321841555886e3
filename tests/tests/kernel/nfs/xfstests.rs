//! xfstests on a `ReadWriteMany` claim. The reference is the same Ganesha on a loop device, with few settings.

use std::fs;
use std::net::TcpStream;
use std::process::Child;

use anyhow::Context as _;
use stor_test_support::LoopMount;
use stor_tests::vm::Vm;
use stor_tests::wait;

use super::super::xfstests::{DEVICE_BYTES, Subject, Suite};
use super::client::Client;
use super::server::{GANESHA, Server, ganesha_root};
use super::{Export, with_export};

const REFERENCE_NODE: &str = "b";

struct Reference {
    ganesha: Child,
    _disk: LoopMount,
}

impl Reference {
    fn start(export: &Export<'_>, address: &str) -> anyhow::Result<Self> {
        let disk =
            LoopMount::new("mkfs.ext4 -q", (DEVICE_BYTES >> 20).try_into()?).map_err(anyhow::Error::msg)?;
        let root = disk.mount_point();
        for directory in ["data/test", "data/scratch", "state"] {
            fs::create_dir_all(root.join(directory))?;
        }
        let config = format!(
            "NFS_CORE_PARAM {{ Bind_Addr = {address}; Protocols = 4; Enable_UDP = false; Enable_NLM = false;
               Enable_RQUOTA = false; Allow_Set_Io_Flusher_Fail = true; }}
             NFSv4 {{ Graceless = true; RecoveryRoot = {0}/state; Only_Numeric_Owners = true; }}
             DIRECTORY_SERVICES {{ Idmapping_Active = false; }}
             NFS_KRB5 {{ Active_krb5 = false; }}
             EXPORT {{ Export_Id = 1; Path = {0}/data; Pseudo = /data; Access_Type = RW; SecType = sys;
               Squash = No_Root_Squash; FSAL {{ Name = VFS; }} }}",
            root.display()
        );
        fs::write(root.join("ganesha.conf"), config)?;
        let ganesha = export
            .command_on(REFERENCE_NODE)
            .args([GANESHA, "-F", "-L", "STDERR", "-f"])
            .arg(root.join("ganesha.conf"))
            .arg("-p")
            .arg(root.join("ganesha.pid"))
            .env("GANESHA_ROOT", ganesha_root())
            .env("SERVER_DIRECTORY", &root)
            .spawn()?;
        let reference = Self { ganesha, _disk: disk };
        wait::until(wait::LONG, "the reference server listens", || {
            Ok(TcpStream::connect((address, 2049)).is_ok())
        })?;
        Ok(reference)
    }
}

impl Drop for Reference {
    fn drop(&mut self) {
        _ = self.ganesha.kill();
        _ = self.ganesha.wait();
    }
}

/// Two directories of an export stand for two file systems.
fn subject<'a>(vm: &'a mut Vm, export: &str, mount_options: &'a str) -> Subject<'a> {
    Subject {
        vm,
        file_system: "nfs",
        sources: ["test", "scratch"].map(|directory| format!("{export}/{directory}")),
        mount_options,
    }
}

#[test]
fn claim_passes_what_plain_ganesha_passes() -> anyhow::Result<()> {
    const NAME: &str = "xfstests on NFS";
    let Some(suite) = Suite::find(NAME)? else {
        return Ok(());
    };
    // Without `nosharecache`, unmounting one directory would keep its cache.
    let options = |address: &str| format!("vers=4.1,hard,noresvport,nosharecache,addr={address}");
    with_export(NAME, "ext4", |export| {
        export.claim.expand(DEVICE_BYTES.try_into()?)?;
        let mut client = Client::boot(export, "v1")?;
        export.list_clients(&["v1"])?;
        // The suite makes its own mounts.
        export.list("keyless", &["v1"])?;
        let server = Server::start(export, 0)?;
        client.mount(false)?;
        let source = client
            .vm
            .run("mkdir /pod/{test,scratch} && findmnt --noheadings --output SOURCE /pod")?;
        client.unmount()?;
        let failed = suite.run(subject(
            &mut client.vm,
            source.trim(),
            &options(&export.address()),
        ))?;
        drop(client);
        server.stop()?;

        let address = export.network.address(REFERENCE_NODE)?;
        let _reference = Reference::start(export, &address).context("starting the reference")?;
        let mut client = Client::boot(export, "v2")?;
        suite.check_none_passes(
            subject(&mut client.vm, &format!("{address}:/data"), &options(&address)),
            &failed,
        )
    })
}
