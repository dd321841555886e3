//! The record that each release keeps of a target in the kernel. See `docs/dev/compatibility.md`.

use std::fs;
use std::path::Path;

const RELEASED: [&str; 3] = [
    "../tests/fixtures/0.3.0/state/target.json",
    "../tests/fixtures/0.4.0/state/target.json",
    "../tests/fixtures/0.5.0/state/target.json",
];

#[test]
fn the_record_of_a_target_is_read_and_encoded_as_released() {
    for file in RELEASED {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
        let endpoint = super::recorded(&path).unwrap();
        assert_eq!(serde_json::to_vec(&endpoint).unwrap(), fs::read(path).unwrap());
    }
}
