//! Addresses, probes and announcements between two network namespaces that only this test can reach.

#![allow(clippy::unwrap_used)]

use std::process::Command;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use rustix::thread::{UnshareFlags, gettid, unshare_unsafe};
use stor_device::interface::{self, Address};
use stor_device::neighbour;
use stor_test_support::wait::wait_for;

const LOCAL: u32 = 100;
const PEER: u32 = 101;

fn enter_new_network() -> bool {
    // SAFETY: only the network namespace is unshared, not the descriptor table.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.is_ok()
}

fn run(line: &str) -> String {
    let mut words = line.split(' ');
    let output = Command::new(words.next().unwrap()).args(words).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// `peer` is the command that runs `ip` on the other machine.
fn take_over(peer: &str, network: &str, suffix: &str, prefix: u8) {
    run(&format!("ip address add dev a {network}1{suffix}"));
    run(&format!("{peer} address add dev b {network}2{suffix}"));
    let link = interface::running(LOCAL).unwrap().unwrap();
    let [used, ip] = [2, 3].map(|host| format!("{network}{host}").parse().unwrap());
    wait_for("the peer answers", || {
        neighbour::is_in_use(link, used).unwrap().then_some(())
    });
    assert!(!neighbour::is_in_use(link, ip).unwrap());

    let is_assigned = || {
        interface::addresses()
            .unwrap()
            .iter()
            .any(|found| (found.ip, found.prefix) == (ip, prefix))
    };
    let mut address = Address {
        interface: LOCAL,
        ip,
        prefix,
        lifetime: Duration::from_hours(1),
    };
    address.assign().unwrap();
    assert!(is_assigned());
    assert!(run(&format!("ip route get {used}")).contains(&format!("src {network}1 ")));

    run(&format!(
        "{peer} neighbour add {ip} dev b lladdr 02:00:00:00:00:99 nud stale"
    ));
    neighbour::announce(link, ip).unwrap();
    wait_for("the peer follows", || {
        run(&format!("{peer} neighbour show {ip}"))
            .contains("02:00:00:00:00:01")
            .then_some(())
    });

    for _ in 0..2 {
        address.remove().unwrap();
        assert!(!is_assigned());
    }
    address.assign().unwrap();
    address.lifetime = Duration::from_secs(1);
    address.assign().unwrap();
    wait_for("the address expires", || (!is_assigned()).then_some(()));
}

#[test]
fn address_is_probed_assigned_announced_and_expires() {
    let (created, peer) = sync_channel(0);
    let (_running, finished) = sync_channel::<()>(0);
    std::thread::spawn(move || {
        created.send(enter_new_network().then(gettid)).unwrap();
        finished.recv()
    });
    let Some(peer) = peer.recv().unwrap() else {
        return stor_test_support::skipped("addresses", "permission to create a network namespace");
    };
    let test = std::thread::spawn(move || {
        assert!(enter_new_network());
        run(&format!(
            "ip link add name a index {LOCAL} address 02:00:00:00:00:01 up type veth peer name b index {PEER} netns {peer}"
        ));
        let peer = format!("nsenter --net=/proc/{peer}/ns/net ip");
        wait_for("there is no link", || {
            interface::running(LOCAL).unwrap().is_none().then_some(())
        });
        run(&format!("{peer} link set dev b up"));
        wait_for("there is a link", || {
            interface::running(LOCAL).unwrap().is_some().then_some(())
        });
        take_over(&peer, "192.0.2.", "/24", 32);
        take_over(&peer, "2001:db8::", "/64 nodad", 128);
    });
    test.join().unwrap();
}
