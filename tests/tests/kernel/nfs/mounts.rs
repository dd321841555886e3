//! The node plugin's calls on an NFS mount, and the server's list of clients.

use anyhow::ensure;
use stor_tests::wait;

use super::client::Client;
use super::server::Server;
use super::{SIZE, with_export};

#[test]
fn only_listed_clients_have_access() -> anyhow::Result<()> {
    with_export("NFS: admission", "ext4", |export| {
        let (mut first, mut second) = (Client::boot(export, "v1")?, Client::boot(export, "v2")?);
        export.list_clients(&[])?;
        let mut server = Server::start(export, 0)?;
        first.refusal()?;
        server.admit(&["v1"])?;
        first.mount(false)?;
        first.vm.run("workload start hold /pod/held")?;
        println!("{}", second.refusal()?.message());

        server.admit(&["v1", "v2"])?;
        second.mount(true)?;
        ensure!(second.vm.run("ls -A /pod && ! touch /pod/file")? == "held\n");
        second.unmount()?;
        second.mount(false)?;
        second.vm.run("touch /pod/file")?;

        server.admit(&["v1"])?;
        second.vm.run("! timeout --signal KILL 10 mkdir /pod/late")?;
        second.unmount()?;
        second.refusal()?;
        first.vm.run("! test -e /pod/late")?;
        first.vm.run("workload progress hold")?;
        first.stop("hold").map(drop)
    })
}

#[test]
fn only_the_drivers_mounts_have_access_and_older_ones_keep_theirs() -> anyhow::Result<()> {
    with_export("NFS: mount key", "ext4", |export| {
        let (mut new, mut old) = (Client::boot(export, "v1")?, Client::boot(export, "v2")?);
        export.list_clients(&["v1", "v2"])?;
        export.list("keyless", &["v2"])?;
        let server = Server::start(export, 0)?;
        // Even root gets nothing without the key, from a privileged port.
        new.vm.run(&format!(
            "mkdir /other; ! timeout --signal KILL 10 mount --internal-only -t nfs4 \
             -o vers=4.1,soft,timeo=10,addr={0} {0}:/{1} /other && ! grep /other /proc/mounts",
            export.address(),
            export.claim.id()
        ))?;
        old.has_key = false;
        new.mount(false)?;
        old.mount(false)?;
        new.vm.run(&format!(
            "echo first >/pod/file && [ $(hostname | wc -c) -lt 32 ] && ! setpriv --reuid 65534 --regid 65534 \
             --clear-groups grep -rs {} /proc/self/mount* /proc/fs/nfsfs /proc/net/rpc /sys/fs/nfs /sys/kernel/sunrpc \
             | grep .",
            super::MOUNT_KEY
        ))?;

        server.stop()?;
        let server = Server::start(export, 1)?;
        old.vm.run("echo second >>/pod/file")?;
        ensure!(new.vm.run("cat /pod/file")? == "first\nsecond\n");
        old.unmount()?;
        new.unmount()?;
        server.stop()
    })
}

#[test]
fn mount_reports_usage_grows_and_is_removed_without_its_server() -> anyhow::Result<()> {
    with_export("NFS: node calls", "xfs", |export| {
        let mut client = Client::boot(export, "v1")?;
        export.list_clients(&["v1"])?;
        let server = Server::start(export, 0)?;
        client.mount(false)?;
        client.vm.run("workload start hold /pod/held")?;
        client.restart_plugin()?;
        client.mount(false)?;
        let mounts = client.vm.run("grep ' /pod ' /proc/mounts")?;
        let is_hard = mounts.contains("vers=4.1") && mounts.contains(",hard,");
        ensure!(is_hard && mounts.lines().count() == 1, "{mounts}");

        // `ls -l` and `cp -a` list the extended attributes of every entry.
        client
            .vm
            .run("mkfifo /pod/pipe && timeout --signal KILL 60 cp -a /pod/pipe /pod/copy")?;

        // IDs of 4 and 8 digits have no padding in a request.
        client.vm.run(
            "for id in 999 1000 4242 65534 10000000 1000680000; do for _ in 1 2 3; do
              chown 0:0 /pod/copy && chown $id /pod/copy && chgrp $id /pod/copy && chown $id:$id /pod/pipe &&
                [ $(stat -c %u:%g /pod/{copy,pipe} | uniq) = $id:$id ] || exit
            done; done",
        )?;

        let before = client.bytes()?;
        ensure!((SIZE / 2..=SIZE).contains(&before.total), "{before:?}");
        client
            .vm
            .run("dd if=/dev/zero of=/pod/large bs=1M count=16 conv=fsync")?;
        let after = client.bytes()?;
        ensure!(
            after.used >= before.used + (15 << 20),
            "{before:?}, then {after:?}"
        );
        export.claim.expand(2 * SIZE)?;
        client.expand(2 * SIZE)?;
        wait::until(wait::LONG, "the file system has grown", || {
            Ok(client.bytes()?.total > SIZE)
        })?;
        client.stop("hold")?;

        // The pod is killed with data that only the client's cache has.
        client.vm.run(
            "mkfifo /run/input
            cat <>/run/input >/pod/unsynced & echo $! >/run/pod.pid
            until [ $(</proc/$!/comm) = cat ]; do sleep 0.1; done",
        )?;
        server.cut_power()?;
        client.vm.run("echo unsynced >/run/input")?;
        let stats = client.stats()?;
        ensure!(
            stats
                .volume_condition
                .as_ref()
                .is_some_and(|condition| condition.abnormal),
            "{stats:?}"
        );
        client.vm.run("kill -KILL $(</run/pod.pid)")?;
        client.unmount()?;
        client.unmount()?;
        client.vm.power_off()
    })
}
