//! The class parameters of release 0.1.0. See `docs/dev/compatibility.md`.

use std::collections::HashMap;

use stor_api::objects::Limits;

use super::parameters::{Attributes, Parameters};

#[test]
fn every_released_parameter_has_an_effect() {
    for line in include_str!("../../../tests/fixtures/0.1.0/interfaces/csi-parameters.txt").lines() {
        let (kind, name) = line.split_once(' ').unwrap();
        // Valid as a name, a count and a size.
        let given = HashMap::from([(name.to_owned(), "2".to_owned())]);
        let has_effect = if kind == "StorageClass" {
            Parameters::of(&given).is_ok_and(|parsed| parsed != Parameters::default())
        } else {
            Attributes::of(&given, Limits::default()).is_ok_and(|parsed| parsed != Attributes::default())
        };
        assert!(has_effect, "{line} is rejected or ignored");
    }
}
