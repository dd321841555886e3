//! The JSON that each release stores in the column `volumes.former`. See `docs/dev/compatibility.md`.

use serde_json::Value;

use super::PreviousState;

const RELEASED: [&str; 5] = [
    include_str!("../../../../../../tests/fixtures/0.1.0/messages/former.jsonl"),
    include_str!("../../../../../../tests/fixtures/0.2.0/messages/former.jsonl"),
    include_str!("../../../../../../tests/fixtures/0.3.0/messages/former.jsonl"),
    include_str!("../../../../../../tests/fixtures/0.4.0/messages/former.jsonl"),
    include_str!("../../../../../../tests/fixtures/0.5.0/messages/former.jsonl"),
];

#[test]
fn the_state_before_a_rollback_is_encoded_as_released() {
    for line in RELEASED.into_iter().flat_map(str::lines) {
        let decoded: PreviousState = serde_json::from_str(line).unwrap();
        let released: Value = serde_json::from_str(line).unwrap();
        assert_eq!(serde_json::to_value(decoded).unwrap(), released);
    }
}
