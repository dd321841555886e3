//= docs/dev/replication.md#C4
//! Scrub reports: the catalogue records each finding exactly once, before it is repaired and before the
//! cursor passes it.

use stor_replication::digest::Unit;
use stor_replication::engine;
use stor_replication::scrub::{ScrubEnd, ScrubReport};
use stor_replication::volume_row::Change;
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, C, Rig, SIZE, row};

fn reports(rig: &Rig) -> Vec<ScrubReport> {
    let report = |(_, change): &(u64, Change)| match change {
        Change::Scrubbed { report, .. } => Some(report.clone()),
        _ => None,
    };
    rig.proposed.iter().filter_map(report).collect()
}

#[test]
fn finding_is_reported_before_it_is_repaired() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.prefer = Some(A);
    rig.set_sector(B, 20, Unit::of(b"other"));
    rig.request_scrub(Some(1), 0);
    rig.run(5000);
    assert_eq!(
        rig.copied_to,
        [],
        "the repair must wait until the catalogue has recorded the finding"
    );
    let [report] = &reports(&rig)[..] else {
        panic!("expected exactly one report");
    };
    assert_eq!((report.cursor, report.findings.len(), report.end), (0, 1, None));
    assert_eq!(
        (report.findings[0].offset, report.findings[0].length),
        (20 * 4096, 4096)
    );
    assert_eq!(
        (
            report.findings[0].authoritative,
            report.findings[0].mismatched.as_slice()
        ),
        (Some(A), &[B][..])
    );
    rig.decide();
    rig.run(100);
    assert_eq!(rig.copied_to, [B]);
}

#[test]
fn completed_scrub_is_reported_once() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_scrub(Some(1), 0);
    rig.run(3000);
    let [report] = &reports(&rig)[..] else {
        panic!("expected exactly one report: {:?}", rig.proposed);
    };
    assert_eq!(
        (report.cursor, report.reports, report.end),
        (SIZE, 0, Some(ScrubEnd::Complete))
    );
    rig.decide();
    rig.run(3000);
    assert_eq!(rig.proposed, [], "a completed scrub must not run again");
    rig.request_scrub(Some(2), 0);
    rig.run(3000);
    assert_eq!(reports(&rig).len(), 1, "the next scrub must run");
}

#[test]
fn scrub_resumes_at_the_cursor_from_the_catalogue() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_scrub(Some(1), 5 << 20);
    let first = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::Digest)
        .unwrap();
    assert_eq!(first.header.offset, 5 << 20);
}

#[test]
fn cancelled_scrub_stops_and_releases_its_lock() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_scrub(Some(1), 0);
    assert_eq!(rig.waiting(Kind::Digest), [A, B]);
    rig.request_scrub(None, 0);
    rig.write(1, super::bench::block(0));
    assert_eq!(
        rig.waiting(Kind::Write),
        [A, B],
        "the cancelled scrub must release its lock"
    );
    rig.run(3000);
    assert_eq!(rig.proposed, []);
}

#[test]
fn rejected_report_stops_the_scrub_until_its_task_changes() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.set_sector(B, 20, Unit::of(b"other"));
    rig.request_scrub(Some(1), 0);
    rig.run(1000);
    rig.reject_change();
    rig.run(3000);
    assert_eq!((rig.copied_to.clone(), rig.proposed.len()), (vec![], 0));
    // Deliver the outdated task again, and then the catalogue's current task.
    rig.request_scrub(Some(1), 0);
    rig.run(1000);
    assert_eq!(reports(&rig).len(), 0, "a rejected report must not be sent again");
    rig.reports = 1;
    rig.request_scrub(Some(1), 64 << 10);
    rig.run(1000);
    assert_eq!(
        reports(&rig).len(),
        1,
        "the scrub must resume with the updated task"
    );
}

#[test]
fn scrub_reaches_the_end_however_much_it_finds() {
    // With two replicas it can only report, and with three it repairs.
    for (members, repaired) in [(&[A, B][..], 0), (&[A, B, C], 400)] {
        let mut rig = Rig::serving(row(members, &[], 1));
        for sector in (0..800).step_by(2) {
            rig.set_sector(B, sector, Unit::of(b"other"));
        }
        rig.request_scrub(Some(1), 0);
        rig.scrub(60_000);
        assert_eq!((rig.ended, rig.found.len()), (Some(ScrubEnd::Complete), 400));
        assert_eq!(rig.outcome, (repaired, 400 - repaired));
    }
}

#[test]
fn recorded_majority_survives_removal_of_the_repair_source() {
    let mut rig = Rig::new(row(&[A, B, C], &[], 1), true, Some(A));
    rig.run(200);
    rig.set_sector(A, 20, Unit::of(b"other"));
    rig.request_scrub(Some(1), 0);
    rig.run(100);
    let finding = reports(&rig)[0].findings[0].clone();
    assert_eq!((finding.mismatched.as_slice(), finding.agreeing), (&[A][..], 2));
    // The repair source is removed before the catalogue has recorded the finding.
    let mut shrunk = rig.row.clone();
    shrunk.replicas.remove(&finding.authoritative.unwrap());
    shrunk.view.config = shrunk.view.config.next();
    shrunk.revision += 1;
    rig.row = shrunk.clone();
    rig.step(engine::Event::Row(shrunk));
    rig.decide();
    rig.run(10_000);
    let intact = if finding.authoritative == Some(B) { C } else { B };
    assert!(
        !rig.copied_to.contains(&intact),
        "the intact replica must not be overwritten"
    );
    assert_eq!(
        rig.copied_to,
        [],
        "a different source must be reported before the repair"
    );
    rig.scrub(10_000);
    assert_eq!(
        (rig.copied_from.last(), &rig.copied_to),
        (Some(&intact), &vec![A])
    );
}

#[test]
fn rejected_digest_range_does_not_cause_a_removal() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_scrub(Some(1), 0);
    let request = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::Digest)
        .unwrap()
        .clone();
    rig.reject(&request, Status::Invalid);
    rig.run(500);
    assert!(
        rig.proposed
            .iter()
            .all(|(_, change)| !matches!(change, Change::Remove { .. })),
        "{:?}",
        rig.proposed
    );
    assert_eq!(rig.closed, []);
    rig.run(3000);
    assert_eq!(reports(&rig).len(), 1, "the scrub must continue");
}
