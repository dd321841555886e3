//! The JSON that release 0.1.0 sends to the leader in `x-stor-caller`. See `docs/dev/compatibility.md`.

use serde_json::Value;

use super::authenticate::Caller;

#[test]
fn the_caller_of_a_forwarded_request_is_encoded_as_released() {
    for line in include_str!("../../../../tests/fixtures/0.1.0/messages/caller.jsonl").lines() {
        let decoded: Caller = serde_json::from_str(line).unwrap();
        let released: Value = serde_json::from_str(line).unwrap();
        assert_eq!(serde_json::to_value(decoded).unwrap(), released);
    }
}
