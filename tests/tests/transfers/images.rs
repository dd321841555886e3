//! Files, pipes, devices and container formats.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use anyhow::ensure;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::skip;
use stor_tests::volume::Volume;

use super::{checksum, create_image, has_qemu_img, refused, shell};
use crate::backups::MIB;

#[test]
fn sparse_image_is_exported_byte_for_byte() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let length = 64 * MIB + 512;
        create_image(cluster, "in", length)?;
        let imported = shell(cluster, "storctl volume import db1 in")?;
        ensure!(imported.contains("4096-byte sectors"), "{imported}");
        let volume = Volume::of(cluster, "db1");
        let found = volume.wait_in_sync()?;
        ensure!(!found.blank && found.size_bytes == 64 * MIB + 4096, "{found:?}");
        volume.check_replicas_identical()?;
        let exported = shell(cluster, "storctl volume export db1 out; cmp in out")?;
        ensure!(checksum(&exported)? == checksum(&imported)?);
        for path in [
            cluster.scratch().join("out"),
            volume.files(&found.replicas[0].node)?.0,
        ] {
            let file = path.metadata()?;
            ensure!(
                file.blocks() * 512 < 4 * MIB && file.mode() & 0o777 == 0o600,
                "{file:?}"
            );
        }
        refused(cluster, "storctl volume export db1 out", "already exists")?;
        refused(cluster, "storctl volume import db1 in", "already exists")?;
        let audit = shell(cluster, "storctl audit list")?;
        ensure!(audit.matches("start-export").count() == 1, "{audit}");
        ensure!(
            audit.matches("start-import").count() == 1 && !audit.contains("transfer"),
            "{audit}"
        );

        // Data in the padding is not cut off.
        let mut device = volume.attach_socket()?.open()?;
        device.write(64 * MIB, &[9; 4096])?;
        device.flush()?;
        shell(cluster, "storctl volume export db1 out --force")?;
        let out = fs::read(cluster.scratch().join("out"))?;
        ensure!(out.len() as u64 == found.size_bytes && out.ends_with(&[9; 4096]));
        drop(device);
        volume.detach(CLIENT)?;
        // No temporary snapshot is in the way.
        shell(cluster, "storctl volume delete db1 --yes").map(drop)
    })
}

#[test]
fn pipes_work_with_and_without_a_size() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        create_image(cluster, "in", 9 * MIB + 100)?;
        let spooled = shell(
            cluster,
            "cat in | storctl volume import a -; storctl volume export a - | cmp - in",
        )?;
        refused(
            cluster,
            "cat in | storctl volume import short - --size 16Mi",
            "ended after",
        )?;
        super::faults::wait_until_gone(cluster, "short")?;
        let streamed = shell(
            cluster,
            "cat in /dev/zero | head -c 16M >whole || true; cat whole | storctl volume import b - --size 16Mi",
        )?;
        ensure!(checksum(&spooled)? == checksum(&streamed)?);
        shell(
            cluster,
            "storctl snapshot create b@s; cp in padded; truncate -s 16M padded
             storctl volume export b@s /dev/stdout | cmp - padded; storctl snapshot describe b@s
             echo tiny | storctl volume import tiny -; storctl volume export tiny - | cmp - <(echo tiny)",
        )?;
        refused(
            cluster,
            "cat in | storctl volume import c - --size 8Mi",
            "is larger than",
        )?;
        refused(cluster, "storctl volume import c in --size 8Mi", "is larger than")?;
        refused(cluster, "true | storctl volume import c -", "is empty")?;
        refused(cluster, "storctl volume export a - | head -c 1", "cannot write")?;
        super::faults::wait_until_gone(cluster, "c")
    })
}

#[test]
fn encryption_happens_in_the_client() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        shell(
            cluster,
            "echo a-long-enough-passphrase > key; echo another-long-passphrase > wrong
                        truncate -s 5M in; seq -f 'plaintext %g' 100000 >> in",
        )?;
        for (name, sector) in [("a", 512), ("b", 4096)] {
            let import =
                format!("storctl volume import {name} in --encrypt --key-file key --sector-size {sector}");
            let imported = shell(cluster, &import)?;
            let exported = shell(
                cluster,
                &format!("storctl volume export {name} - --key-file key | cmp - in"),
            )?;
            ensure!(checksum(&exported)? == checksum(&imported)?);
        }
        refused(cluster, "storctl volume export a out", "is encrypted")?;
        refused(
            cluster,
            "storctl volume export a out --key-file wrong",
            "is not the key",
        )?;
        let volume = Volume::of(cluster, "a");
        let replica = volume.files(&volume.get()?.replicas[0].node)?.0;
        let script = format!(
            "storctl volume export a out --raw; cmp out {}; ! grep -q plaintext out",
            replica.display()
        );
        shell(cluster, &script).map(drop)
    })
}

#[test]
fn containers_are_converted_and_their_references_refused() -> anyhow::Result<()> {
    if !has_qemu_img() {
        skip::skipped(
            "containers_are_converted_and_their_references_refused",
            "qemu-img",
        );
        return Ok(());
    }
    cluster::with(|cluster| {
        create_image(cluster, "in", 9 * MIB + 512)?;
        shell(
            cluster,
            "qemu-img convert -f raw -O qcow2 in ./-a:b; storctl volume import a -- -a:b
             storctl volume export a out.vmdk; qemu-img compare -f raw -F vmdk in out.vmdk
             grep -aq '\"out.vmdk\"' out.vmdk; test $(stat -c %a out.vmdk) = 600
             storctl volume import b out.vmdk; storctl volume export b out --format qcow2
             cat out | storctl volume import c -; storctl volume export c - | cmp - in
             storctl volume import d out --format raw; storctl volume export d - | cmp - out
             qemu-img create -f qcow2 -b in -F raw backed
             qemu-img create -f qcow2 -o data_file=data split 1M
             qemu-img create -f vmdk -o subformat=monolithicFlat flat.vmdk 1M
             qemu-img create -f vmdk -b out.vmdk -F vmdk child.vmdk
             test -z \"$(find . -name 'stor-export*')\"",
        )?;
        for image in ["backed", "split", "flat.vmdk", "child.vmdk"] {
            refused(
                cluster,
                &format!("storctl volume import e {image}"),
                "--allow-external-files",
            )?;
        }
        refused(
            cluster,
            "s=$(command -v storctl); PATH=/none $s volume import e out",
            "qemu-utils",
        )?;
        refused(cluster, "storctl volume export a - --format qcow2", "to a pipe")?;
        shell(
            cluster,
            "storctl volume import e backed --allow-external-files; storctl volume export e - | cmp - in",
        )
        .map(drop)
    })
}

#[test]
fn partitioned_qcow2_image_mounts_and_is_exported_unchanged() -> anyhow::Result<()> {
    if !has_qemu_img() {
        skip::skipped(
            "partitioned_qcow2_image_mounts_and_is_exported_unchanged",
            "qemu-img",
        );
        return Ok(());
    }
    cluster::with(|cluster| {
        if let Some(reason) = skip::missing_transport(cluster, CLIENT, "fuse")? {
            skip::skipped("partitioned_qcow2_image_mounts_and_is_exported_unchanged", reason);
            return Ok(());
        }
        shell(
            cluster,
            "mkdir root mnt; echo hello > root/file; truncate -s 16M in
                        mkfs.ext4 -q -b 1024 -d root -E offset=$((63 * 512)) in 8M",
        )?;
        let image = fs::File::options()
            .write(true)
            .open(cluster.scratch().join("in"))?;
        // One Linux partition of 16,384 sectors at sector 63.
        image.write_all_at(&[0x83, 0, 0, 0, 63, 0, 0, 0, 0, 64, 0, 0], 450)?;
        image.write_all_at(&[0x55, 0xaa], 510)?;
        let imported = shell(
            cluster,
            "qemu-img convert -f raw -O qcow2 in in.qcow2; storctl volume import vm in.qcow2",
        )?;
        ensure!(imported.contains("using 512-byte sectors"), "{imported}");
        let volume = Volume::of(cluster, "vm");
        let device = volume.attach(CLIENT, "fuse", false)?.device;
        let script = format!(
            "test $(blockdev --getss {device}) = 512
             read -r start < <(partx -g -o START {device}); test $start = 63
             unshare -m sh -ec 'mount -o ro,offset=$((63 * 512)) {device} mnt; grep hello mnt/file; umount mnt'
             storctl volume export vm - | cmp - in
             storctl volume import copy {device}; storctl volume export copy - | cmp - in
             head -c 16M /dev/urandom > {device}
             storctl volume export copy {device} --force; cmp in {device}"
        );
        shell(cluster, &script)?;
        refused(
            cluster,
            &format!("storctl volume export copy {device}"),
            "--force",
        )?;
        volume.detach(CLIENT)
    })
}
