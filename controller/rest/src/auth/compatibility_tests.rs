//! The JSON that the previous release sends to the leader in `x-stor-caller`. See `docs/dev/compatibility.md`.

use serde_json::Value;

use super::authenticate::Caller;

const RELEASED: &str = include_str!("../../../../tests/fixtures/0.5.0/messages/caller.jsonl");

#[test]
fn the_caller_of_a_forwarded_request_is_encoded_as_released() {
    for line in RELEASED.lines() {
        let decoded: Caller = serde_json::from_str(line).unwrap();
        let released: Value = serde_json::from_str(line).unwrap();
        assert_eq!(serde_json::to_value(decoded).unwrap(), released);
    }
}
