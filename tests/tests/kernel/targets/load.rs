//! Verified writes through both initiators. A load writes each block at most once, from the start of the device,
//! with its own tag and the block's offset. A later write therefore cannot hide a lost one.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::initiator::{ISCSI, NVME, PROTOCOLS, Protocol};
use super::rig::{HOST, Rig};

/// A running fio for each protocol.
pub(super) struct Load {
    tag: String,
}

/// What a load did on one device.
pub(super) struct Written {
    pub(super) bytes: u64,
    pub(super) longest_write: Duration,
}

impl Load {
    pub(super) fn start(rig: &mut Rig<'_>) -> anyhow::Result<Self> {
        let load = Self {
            tag: format!("{:08x}", uuid::Uuid::new_v4().as_fields().0),
        };
        for protocol in PROTOCOLS {
            let (fio, name) = (load.fio(protocol), protocol.name);
            // At this rate, the volume lasts longer than any wait.
            let script = format!(
                "{fio} --rw=write --do_verify=0 --thinktime=20ms --thinktime_blocks=4 --output-format=json \
                 >/run/{name}.json 2>>/var/lib/stor/fio.log & echo $! >/run/{name}.pid"
            );
            rig.run(HOST, &script)?;
        }
        load.wait_past(rig, 256 << 10)?;
        Ok(load)
    }

    fn fio(&self, Protocol { name, device, .. }: Protocol) -> String {
        format!(
            "fio --name={name} --thread --filename=$(echo {device}) --allow_file_create=0 --direct=1 --bs=4k \
             --ioengine=libaio --iodepth=4 --verify=pattern --verify_pattern='\"{}\"%o' --verify_state_save=0",
            self.tag
        )
    }

    /// Waits until the block at `offset` is written on both devices.
    pub(super) fn wait_past(&self, rig: &mut Rig<'_>, offset: u64) -> anyhow::Result<()> {
        for protocol in PROTOCOLS {
            rig.wait_for(
                HOST,
                &format!("{} | grep -qa {}", read_block(protocol, offset), self.tag),
            )?;
        }
        Ok(())
    }

    /// Stops writing once both devices respond, and reads everything back. Fails if any request has failed.
    pub(super) fn verify(self, rig: &mut Rig<'_>) -> anyhow::Result<[Written; 2]> {
        for protocol in PROTOCOLS {
            rig.run(HOST, &format!("{} >/dev/null", read_block(protocol, 0)))?;
        }
        // fio does not count the requests that are in flight when it stops, so let the delayed ones complete.
        rig.run(
            HOST,
            "sleep 1; cat /var/lib/stor/fio.log; kill $(</run/iscsi.pid) && kill $(</run/nvme-tcp.pid)",
        )
        .context("a writer has stopped early")?;
        Ok([self.read_back(rig, ISCSI)?, self.read_back(rig, NVME)?])
    }

    fn read_back(&self, rig: &mut Rig<'_>, protocol: Protocol) -> anyhow::Result<Written> {
        let name = protocol.name;
        rig.wait_for(HOST, &format!("[ ! -e /proc/$(</run/{name}.pid) ]"))?;
        let report: Value =
            serde_json::from_str(&rig.run(HOST, &format!("sed -n '/^{{/,$p' /run/{name}.json"))?)?;
        let number = |path: &str| {
            let value = report.pointer(&format!("/jobs/0/{path}")).and_then(Value::as_u64);
            value.with_context(|| format!("fio did not report {path}"))
        };
        let (error, bytes) = (number("error")?, number("write/io_bytes")?);
        ensure!(
            error == 0 && bytes > 0,
            "{name}: error {error} after {bytes} bytes"
        );
        rig.run(
            HOST,
            &format!("{} --rw=read --iodepth=32 --size={bytes}", self.fio(protocol)),
        )?;
        Ok(Written {
            bytes,
            longest_write: Duration::from_nanos(number("write/lat_ns/max")?),
        })
    }
}

/// The command that prints one block of the device.
pub(super) fn read_block(Protocol { device, .. }: Protocol, offset: u64) -> String {
    format!("dd if=$(echo {device}) iflag=direct,skip_bytes skip={offset} bs=4k count=1 status=none")
}
