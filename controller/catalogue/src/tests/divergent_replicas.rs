//! Tests of volumes with mismatched replicas. No replica is added until a scrub has repaired them, because it
//! might copy corrupt data.

use stor_replication::ids::ScrubRun;
use stor_replication::scrub::{Finding, ScrubEnd, ScrubReport};

use super::replicas::{place_on_s3, with_third_node};
use super::*;
use crate::node::NodeConnection;
use crate::scrub::{EndScrub, StartScrub};

/// Returns a catalogue with v1 attached on k1 and a running scrub, and the action that moves its first
/// replica.
async fn scrubbed() -> (Catalogue, Action) {
    let (mut c, revision) = with_third_node().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    begin(&mut c, None).await;
    (c, place_on_s3(revision, Some(0)))
}

async fn begin(c: &mut Catalogue, prefer: Option<&str>) {
    let start = Action::StartScrub(StartScrub {
        volume: "v1".into(),
        scheduled: false,
        repair: true,
        prefer: prefer.map(str::to_owned),
        rate: 1 << 20,
    });
    assert_eq!(c.run(start).await, Ok(Outcome::Changed));
}

fn mismatch() -> Finding {
    Finding {
        offset: 0,
        length: 4096,
        mismatched: vec![ReplicaId(1)],
        unreadable: Vec::new(),
        authoritative: Some(ReplicaId(0)),
        agreeing: 1,
        readable: 2,
    }
}

/// Sends the engine's next scrub report, as modified by `update`.
async fn send_report(c: &mut Catalogue, update: impl FnOnce(&mut ScrubReport)) {
    let scrub = c.volume("v1").await.scrub.unwrap();
    let mut report = ScrubReport {
        run: ScrubRun(scrub.run),
        reports: scrub.reports,
        cursor: 0,
        findings: Vec::new(),
        repaired: 0,
        unrepaired: 0,
        end: None,
    };
    update(&mut report);
    let expect = Epoch(1);
    c.run(change(1, Change::Scrubbed { expect, report }, "k1"))
        .await
        .unwrap();
}

async fn complete_unrepaired(c: &mut Catalogue, found: Finding) {
    send_report(c, |report| report.findings.push(found)).await;
    send_report(c, |report| {
        (report.unrepaired, report.end) = (1, Some(ScrubEnd::Complete));
    })
    .await;
}

async fn assert_rejected(c: &mut Catalogue, move_action: &Action, remedy: &str) {
    let reply = c.run(move_action.clone()).await;
    assert!(
        matches!(&reply, Err(Rejected::State { state, .. }) if state.contains(remedy)),
        "{reply:?}"
    );
}

#[tokio::test]
async fn replica_is_not_moved_while_replicas_mismatch() {
    let (mut c, move_action) = scrubbed().await;
    complete_unrepaired(&mut c, mismatch()).await;
    assert_rejected(&mut c, &move_action, "--prefer NODE").await;
    // A replica on an offline node cannot help to resolve the mismatch, so it may be replaced.
    for online in [true, false] {
        let name = "s1".into();
        c.run(Action::NodeConnection(NodeConnection { name, online }))
            .await
            .unwrap();
    }
    row(c.run(move_action).await);
}

#[tokio::test]
async fn mismatches_count_until_the_next_scrub_completes() {
    let (mut c, move_action) = scrubbed().await;
    complete_unrepaired(&mut c, mismatch()).await;
    begin(&mut c, Some("s1")).await;
    assert_rejected(&mut c, &move_action, "wait for the scrub").await;
    let cancel = Action::EndScrub(EndScrub {
        volume: "v1".into(),
        run: None,
        overdue: false,
    });
    c.run(cancel).await.unwrap();
    assert_rejected(&mut c, &move_action, "--prefer NODE").await;
    begin(&mut c, Some("s1")).await;
    send_report(&mut c, |report| report.findings.push(mismatch())).await;
    send_report(&mut c, |report| report.repaired = 1).await;
    assert_rejected(&mut c, &move_action, "wait for the scrub").await;
    send_report(&mut c, |report| report.end = Some(ScrubEnd::Complete)).await;
    row(c.run(move_action).await);
}

#[tokio::test]
async fn mismatch_blocks_moves_from_detection_until_repair() {
    let (mut c, move_action) = scrubbed().await;
    send_report(&mut c, |report| report.findings.push(mismatch())).await;
    assert_rejected(&mut c, &move_action, "wait for the scrub").await;
    send_report(&mut c, |report| report.repaired = 1).await;
    row(c.run(move_action).await);
}

#[tokio::test]
async fn unreadable_sector_does_not_block_a_replica_move() {
    let (mut c, move_action) = scrubbed().await;
    let unreadable = Finding {
        mismatched: Vec::new(),
        unreadable: vec![ReplicaId(0)],
        authoritative: Some(ReplicaId(1)),
        readable: 1,
        ..mismatch()
    };
    complete_unrepaired(&mut c, unreadable).await;
    row(c.run(move_action).await);
}
