//! Wall-clock times in commands and rows.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sqlx::error::BoxDynError;
use sqlx::sqlite::{Sqlite, SqliteTypeInfo, SqliteValueRef};

/// A time as the catalogue stores it: RFC 3339 in UTC, with milliseconds. Such texts sort in the order of their
/// times, here and in SQL. The text is never rewritten, so every release makes the same rows from a command.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Time(String);

impl Time {
    /// The stored text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Parses the text. `None` for the default value.
    pub fn timestamp(&self) -> Option<Timestamp> {
        self.0.parse().ok()
    }
}

impl From<Timestamp> for Time {
    fn from(time: Timestamp) -> Self {
        Self(format!("{time:.3}"))
    }
}

/// Takes a text that already has the stored form.
impl From<&str> for Time {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl sqlx::Type<Sqlite> for Time {
    fn type_info() -> SqliteTypeInfo {
        <String as sqlx::Type<Sqlite>>::type_info()
    }
}

impl sqlx::Decode<'_, Sqlite> for Time {
    fn decode(value: SqliteValueRef<'_>) -> Result<Self, BoxDynError> {
        <String as sqlx::Decode<Sqlite>>::decode(value).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_second_keeps_its_fraction_and_so_its_order() {
        let [whole, later] = [1000, 1001].map(|ms| Time::from(Timestamp::from_millisecond(ms).unwrap()));
        assert_eq!(serde_json::to_value(&whole).unwrap(), "1970-01-01T00:00:01.000Z");
        assert!(whole < later);
    }
}
