//! Copies that differ get no further one, which might be of the wrong one, until a scrub has made them equal.

use stor_replication::ids::ScrubRun;
use stor_replication::scrub::{Finding, ScrubEnd, ScrubReport};

use super::replicas::{place, with_third};
use super::*;

/// v1 attached on k1 with a scrub under way, and the move of its first replica.
async fn scrubbed() -> (Catalogue, Action) {
    let (mut c, revision) = with_third().await;
    row(c.run(Action::Attach(attach(1, "k1", 0))).await);
    begin(&mut c, None).await;
    (c, place(revision, Some(0)))
}

async fn begin(c: &mut Catalogue, prefer: Option<&str>) {
    let start = Action::StartScrub {
        volume: "v1".into(),
        scheduled: false,
        mend: true,
        prefer: prefer.map(str::to_owned),
        rate: 1 << 20,
    };
    assert_eq!(c.run(start).await, Ok(Outcome::Changed));
}

fn mismatch() -> Finding {
    Finding {
        offset: 0,
        length: 4096,
        wrong: vec![ReplicaId(1)],
        unreadable: Vec::new(),
        right: Some(ReplicaId(0)),
        agree: 1,
        of: 2,
    }
}

/// The engine's next report.
async fn tell(c: &mut Catalogue, news: impl FnOnce(&mut ScrubReport)) {
    let scrub = c.volume("v1").await.scrub.unwrap();
    let mut report = ScrubReport {
        run: ScrubRun(scrub.run),
        reports: scrub.reports,
        cursor: 0,
        findings: Vec::new(),
        mended: 0,
        left: 0,
        end: None,
    };
    news(&mut report);
    let expect = Epoch(1);
    c.run(change(1, Change::Scrubbed { expect, report }, "k1"))
        .await
        .unwrap();
}

async fn ends_leaving(c: &mut Catalogue, found: Finding) {
    tell(c, |report| report.findings.push(found)).await;
    tell(c, |report| {
        (report.left, report.end) = (1, Some(ScrubEnd::Complete));
    })
    .await;
}

async fn is_refused(c: &mut Catalogue, moved: &Action, remedy: &str) {
    let reply = c.run(moved.clone()).await;
    assert!(
        matches!(&reply, Err(Refused::State { state, .. }) if state.contains(remedy)),
        "{reply:?}"
    );
}

#[tokio::test]
async fn a_move_does_not_judge_copies_that_differ() {
    let (mut c, moved) = scrubbed().await;
    ends_leaving(&mut c, mismatch()).await;
    is_refused(&mut c, &moved, "--prefer NODE").await;
    // What a node had that is away can't be asked.
    for online in [true, false] {
        let name = "s1".into();
        c.run(Action::NodeConnection { name, online }).await.unwrap();
    }
    row(c.run(moved).await);
}

#[tokio::test]
async fn they_differ_until_the_next_scrub_has_compared_everything() {
    let (mut c, moved) = scrubbed().await;
    ends_leaving(&mut c, mismatch()).await;
    begin(&mut c, Some("s1")).await;
    is_refused(&mut c, &moved, "wait for the scrub").await;
    let cancel = Action::EndScrub {
        volume: "v1".into(),
        run: None,
        overdue: false,
    };
    c.run(cancel).await.unwrap();
    is_refused(&mut c, &moved, "--prefer NODE").await;
    begin(&mut c, Some("s1")).await;
    tell(&mut c, |report| report.findings.push(mismatch())).await;
    tell(&mut c, |report| report.mended = 1).await;
    is_refused(&mut c, &moved, "wait for the scrub").await;
    tell(&mut c, |report| report.end = Some(ScrubEnd::Complete)).await;
    row(c.run(moved).await);
}

#[tokio::test]
async fn a_place_counts_from_when_it_is_found_until_it_is_mended() {
    let (mut c, moved) = scrubbed().await;
    tell(&mut c, |report| report.findings.push(mismatch())).await;
    is_refused(&mut c, &moved, "wait for the scrub").await;
    tell(&mut c, |report| report.mended = 1).await;
    row(c.run(moved).await);
}

#[tokio::test]
async fn a_replica_moves_from_a_disk_with_a_sector_that_stays_unreadable() {
    let (mut c, moved) = scrubbed().await;
    let unreadable = Finding {
        wrong: Vec::new(),
        unreadable: vec![ReplicaId(0)],
        right: Some(ReplicaId(1)),
        of: 1,
        ..mismatch()
    };
    ends_leaving(&mut c, unreadable).await;
    row(c.run(moved).await);
}

#[tokio::test]
async fn beside_controllers_of_the_version_before_it_is_decided_as_they_do() {
    let (mut c, moved) = scrubbed().await;
    let id = Uuid::from_u128(5);
    c.run(Action::InitCluster { id }).await.unwrap();
    let to = feature_version::REPLACED_IN_ORDER;
    c.run(Action::RaiseLevel { to }).await.unwrap();
    ends_leaving(&mut c, mismatch()).await;
    is_refused(&mut c, &moved, "differ (1 in its last scrub), and a further copy").await;
    begin(&mut c, None).await;
    row(c.run(moved).await);
}
