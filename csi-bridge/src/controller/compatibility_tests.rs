//! The class parameters of each release. See `docs/dev/compatibility.md`.

use std::collections::HashMap;

use stor_api::objects::Limits;

use super::parameters::{Attributes, Parameters, remote};

const RELEASED: [&str; 2] = [
    include_str!("../../../tests/fixtures/0.1.0/interfaces/csi-parameters.txt"),
    include_str!("../../../tests/fixtures/0.2.0/interfaces/csi-parameters.txt"),
];

#[test]
fn every_released_parameter_has_an_effect() {
    for line in RELEASED.into_iter().flat_map(str::lines) {
        let (kind, name) = line.split_once(' ').unwrap();
        // The default is valid as a name, a count and a size.
        let (name, value) = name.split_once('=').unwrap_or((name, "2"));
        let given = HashMap::from([(name.to_owned(), value.to_owned())]);
        let has_effect = if kind == "StorageClass" {
            Parameters::of(&given)
                .is_ok_and(|parsed| parsed != Parameters::default() && parsed.ignored.is_empty())
        } else if kind == "IgnoredInStorageClass" {
            Parameters::of(&given).is_ok_and(|parsed| parsed != Parameters::default())
        } else if kind == "VolumeSnapshotClass" {
            remote(&given).is_ok_and(|remote| remote == Some(value))
        } else {
            Attributes::of(&given, Limits::default()).is_ok_and(|parsed| parsed != Attributes::default())
        };
        assert!(has_effect, "{line} is rejected or ignored");
    }
}
