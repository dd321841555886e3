//! Parsers for values as people type and save them.
//!
//! Each kind of value has one parser, which serves flags, configuration files, REST and CSI. Sizes are parsed
//! by `stor_api::size`, because that module is part of the public API.
//!
//! Guarantees: another common spelling of a value gives the same result, and an ambiguous one is rejected with
//! the cause. An error quotes at most 80 characters of the input.

pub mod address;
pub mod credentials;
pub mod disk_image;
pub mod duration;
pub mod name;
pub mod property;
pub mod text;
pub mod yaml;

use thiserror::Error;

/// Longest part of the input that an error quotes, in characters.
const MAX_QUOTED: usize = 80;

/// A value that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{input:?} {problem}")]
pub struct InvalidValue {
    input: String,
    problem: String,
}

impl InvalidValue {
    fn new(input: &str, problem: impl Into<String>) -> Self {
        Self {
            input: input.chars().take(MAX_QUOTED).collect(),
            problem: problem.into(),
        }
    }
}

/// Parses a percentage from 1 to 100, with or without `%`.
pub fn percent(text: &str) -> Result<u8, InvalidValue> {
    let number = text.trim().trim_end_matches('%').trim_end();
    match number.parse() {
        Ok(percent @ 1..=100) => Ok(percent),
        _ => Err(InvalidValue::new(text, "is not a whole percentage from 1 to 100")),
    }
}

/// Parses `true`, `yes`, `on` and `1`, or their opposites, in any letter case.
pub fn boolean(text: &str) -> Result<bool, InvalidValue> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(InvalidValue::new(text, "is neither true nor false")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// The same cases in every run.
    pub(crate) fn seeded() -> ProptestConfig {
        ProptestConfig {
            rng_seed: RngSeed::Fixed(3370),
            ..ProptestConfig::default()
        }
    }

    #[test]
    fn percent_sign_is_optional() {
        for text in ["34", "34%", " 34 % "] {
            assert_eq!(percent(text), Ok(34), "{text}");
        }
        for text in ["0", "101%", "0.34", "%", ""] {
            assert!(percent(text).is_err(), "{text}");
        }
    }

    #[test]
    fn booleans_have_several_spellings() {
        for (text, value) in [("True", true), ("1", true), ("off", false), (" false", false)] {
            assert_eq!(boolean(text), Ok(value), "{text}");
        }
        assert!(boolean("maybe").is_err());
    }

    proptest! {
        #![proptest_config(seeded())]

        #[test]
        fn any_input_gives_a_value_or_a_short_error(text in "\\PC{0,300}|[0-9a-z:.,=%/ \\[\\]]{0,30}") {
            let errors = [
                percent(&text).err(),
                duration::parse(&text, duration::SECOND).err(),
                address::host_and_port(&text).err(),
                address::nbd(&format!("nbd://{text}")).err(),
                property::parse_list(&text).err(),
            ];
            for error in errors.into_iter().flatten() {
                prop_assert!(error.to_string().chars().count() < 2000);
            }
        }
    }
}
