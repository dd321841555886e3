//! The class parameters of the previous release, and the export records of each release. See `docs/dev/compatibility.md`.

use std::collections::HashMap;

use serde_json::Value;
use stor_api::objects::Limits;

use super::export::Record;
use super::parameters::{Attributes, Parameters, check_snapshot_class, freeze, remote};

const RELEASED: &str = include_str!("../../../tests/fixtures/0.5.0/interfaces/csi-parameters.txt");
const RELEASED_EXPORTS: [&str; 3] = [
    include_str!("../../../tests/fixtures/0.3.0/messages/nfs-export.jsonl"),
    include_str!("../../../tests/fixtures/0.4.0/messages/nfs-export.jsonl"),
    include_str!("../../../tests/fixtures/0.5.0/messages/nfs-export.jsonl"),
];

#[test]
fn every_released_parameter_has_an_effect() {
    for line in RELEASED.lines() {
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
            check_snapshot_class(&given).unwrap();
            remote(&given).is_ok_and(|remote| remote == Some(value))
                || freeze(&given).is_ok_and(|is_on| is_on)
        } else {
            Attributes::of(&given, Limits::default()).is_ok_and(|parsed| parsed != Attributes::default())
        };
        assert!(has_effect, "{line} is rejected or ignored");
    }
}

#[test]
fn the_record_of_an_nfs_export_is_encoded_as_released() {
    for line in RELEASED_EXPORTS.into_iter().flat_map(str::lines) {
        let decoded: Record = serde_json::from_str(line).unwrap();
        let released: Value = serde_json::from_str(line).unwrap();
        assert_eq!(serde_json::to_value(decoded).unwrap(), released);
    }
}
