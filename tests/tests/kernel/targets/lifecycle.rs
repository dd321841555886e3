//! Targets from refused creations to deletion. `g2` has the packaged kernel, where LIO is a module, devices are
//! nbd, and nvmet does not exist.

use anyhow::{Context as _, bail};
use stor_tests::vm::Kernel;

use super::conformance;
use super::initiator::{ISCSI, NVME, PROTOCOLS, Protocol};
use super::load::{Load, read_block};
use super::rig::{self, GATEWAYS, HOST, Rig, VOLUME_BYTES};

fn check_refused(result: anyhow::Result<String>, reason: &str) -> anyhow::Result<()> {
    match result {
        Ok(output) => bail!("expected the refusal `{reason}`, but got: {output}"),
        Err(error) if error.to_string().contains(reason) => Ok(()),
        Err(error) => Err(error.context(format!("the refusal does not say `{reason}`"))),
    }
}

fn refused_creations_leave_nothing(rig: &mut Rig<'_>) -> anyhow::Result<()> {
    check_refused(rig.create_at(NVME, &rig.address(NVME)?, &["g2"]), "nvmet")?;
    rig.check_nothing_left()?;
    // The controller does not know the initiator's address, so only the gateway's probe can find it.
    let used = rig.cluster.network()?.address(HOST)?;
    for protocol in PROTOCOLS {
        check_refused(rig.create_at(protocol, &used, &GATEWAYS), "in use")?;
        rig.check_nothing_left()?;
    }
    Ok(())
}

fn check_login_refused(
    rig: &mut Rig<'_>,
    protocol: Protocol,
    script: &str,
    reason: &str,
) -> anyhow::Result<()> {
    // Only the kernel's log says why an NVMe connection failed.
    let script = format!("dmesg -c >>/var/lib/stor/kernel.log; {script} || {{ dmesg; false; }}");
    check_refused(rig.run(HOST, &script), reason)?;
    rig.disconnect(protocol)
}

fn only_listed_initiators_with_their_secret_connect(
    rig: &mut Rig<'_>,
    protocol: Protocol,
) -> anyhow::Result<()> {
    let Protocol {
        name,
        initiator,
        wrong_secret,
        ..
    } = protocol;
    let [wrong, absent, unlisted] = match protocol {
        ISCSI => ["authorization failure"; 3],
        _ => ["authentication failed", "no key", "is not allowed"],
    };
    let (script, secret) = (rig.connect_script(protocol)?, rig.secret(protocol)?);
    check_login_refused(rig, protocol, &script.replace(&secret, wrong_secret), wrong)?;

    let mut open = rig.target(protocol)?;
    open.authentication = false;
    check_login_refused(
        rig,
        protocol,
        &open.connect_commands(initiator, "").join(" && "),
        absent,
    )?;

    rig.cluster
        .storctl_line(&format!("target set {name} --rotate-secret {initiator}"))?;
    rig.secret(protocol)?;
    check_login_refused(rig, protocol, &script, wrong)?;

    let script = rig.connect_script(protocol)?;
    rig.cluster.storctl_line(&format!(
        "target set {name} --allow {initiator}2 --disallow {initiator}"
    ))?;
    check_login_refused(rig, protocol, &script, unlisted)?;
    rig.cluster.storctl_line(&format!(
        "target set {name} --allow {initiator} --disallow {initiator}2"
    ))?;
    rig.secret(protocol).map(drop)
}

fn initiators_see_growth(rig: &mut Rig<'_>) -> anyhow::Result<()> {
    let size = VOLUME_BYTES + (16 << 20);
    for protocol in PROTOCOLS {
        let Protocol { name, device, .. } = protocol;
        rig.cluster
            .storctl_line(&format!("volume resize {name} {}Mi", size >> 20))?;
        let rescan = if protocol == ISCSI {
            "iscsiadm -m session --rescan;"
        } else {
            ""
        };
        rig.wait_for(
            HOST,
            &format!("{rescan} [ $(blockdev --getsize64 {device}) = {size} ]"),
        )?;
        let last = size - 4096;
        let script = format!(
            "echo grown | dd of=$(echo {device}) oflag=direct,seek_bytes seek={last} bs=4k conv=sync && \
             {} | grep -qa grown",
            read_block(protocol, last)
        );
        rig.run(HOST, &script)?;
    }
    Ok(())
}

#[test]
fn targets_admit_conform_grow_and_leave_nothing() -> anyhow::Result<()> {
    rig::with(Kernel::Packaged, |rig| {
        refused_creations_leave_nothing(rig)?;
        rig.create_targets()?;
        conformance::check(rig)?;
        for protocol in PROTOCOLS {
            only_listed_initiators_with_their_secret_connect(rig, protocol).context(protocol.name)?;
        }
        rig.connect()?;
        let load = Load::start(rig)?;
        check_refused(rig.cluster.storctl_line("target move nvme-tcp --to g2"), "nvmet")?;
        rig.cluster.storctl_line("target move iscsi --to g2")?;
        initiators_see_growth(rig)?;
        load.verify(rig)?;
        rig.delete_targets()
    })
}
