//! `volume scrub --wait` ends when the controller knows of the repairs.

use serde_json::json;
use stor_api::objects::{ChecksumStatus, Scrub, ScrubState};

use super::*;

/// A volume whose scrub has found one extent, and which lists `value` in `field` of its checksums.
fn scrubbed(remaining: u32, field: &str, value: serde_json::Value) -> (u16, String) {
    let mut volume = volume(VolumeState::Healthy);
    volume.scrub = Some(Scrub {
        run: 1,
        state: ScrubState::Complete,
        reason: String::new(),
        scheduled: false,
        check_only: false,
        prefer: None,
        percent: 100.0,
        compared_bytes: volume.size_bytes,
        bytes_per_second: 1 << 20,
        found: 1,
        chosen: 0,
        mended: 1 - remaining,
        remaining,
        begun: volume.created.clone(),
        ended: None,
        last_complete: None,
        unacknowledged: 1,
    });
    let mut body = json!(volume);
    body["checksums"] = json!(ChecksumStatus::default());
    body["checksums"][field] = value;
    (200, body.to_string())
}

#[test]
fn scrub_waits_until_its_repairs_are_reported() {
    for (field, value) in [
        ("damaged_replicas", json!(["s1"])),
        ("lost_offsets", json!([4096])),
    ] {
        let mut responses = vec![scrubbed(0, field, value); 3];
        responses.push(scrubbed(0, field, json!([])));
        let fake = fake(responses);
        let output = storctl(&fake.url, "volume scrub db1 --wait");
        assert_eq!(output.status.code(), Some(0), "{field}: {}", err(&output));
        assert_eq!(fake.requests.lock().unwrap().len(), 4, "{field}");
    }
}

#[test]
fn scrub_does_not_wait_for_damage_that_it_has_left() {
    let fake = fake(vec![scrubbed(1, "damaged_replicas", json!(["s1"]))]);
    let output = storctl(&fake.url, "volume scrub db1 --wait");
    assert_eq!(output.status.code(), Some(1), "{}", err(&output));
    assert_eq!(fake.requests.lock().unwrap().len(), 2);
}

#[test]
fn scrub_fails_if_a_replica_stays_damaged() {
    let fake = fake(vec![scrubbed(0, "damaged_replicas", json!(["s1"]))]);
    let output = storctl(&fake.url, "volume scrub db1 --wait");
    assert_eq!(output.status.code(), Some(1), "{}", err(&output));
    assert!(
        err(&output).contains("on node s1 is still damaged"),
        "{}",
        err(&output)
    );
}
