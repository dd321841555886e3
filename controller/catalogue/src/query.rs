//! Result types and column conversions shared by all queries.

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use sqlx::sqlite::SqliteRow;
use sqlx::{Error, Row};

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A query in progress. It is boxed so that it is compiled here, and not again in each crate that awaits it.
pub type Loading<'a, T> = BoxFuture<'a, Result<T>>;

/// Converts a value to SQLite's signed integer type. No value in the catalogue approaches the limit.
pub(crate) fn integer(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

pub(crate) fn malformed(column: &str, value: impl std::fmt::Display) -> Error {
    Error::ColumnDecode {
        index: column.into(),
        source: format!("unexpected value {value:?}", value = value.to_string()).into(),
    }
}

pub(crate) fn json<T: DeserializeOwned>(row: &SqliteRow, column: &str) -> Result<T> {
    let text: String = row.try_get(column)?;
    serde_json::from_str(&text).map_err(|_| malformed(column, text))
}

pub(crate) fn uuid(row: &SqliteRow, column: &str) -> Result<uuid::Uuid> {
    let text: String = row.try_get(column)?;
    text.parse().map_err(|_| malformed(column, text))
}

/// Implements `FromRow` for a struct whose fields are the columns of the same names.
macro_rules! from_columns {
    ($name:ident { $($field:ident),+ $(,)? }) => {
        impl sqlx::FromRow<'_, sqlx::sqlite::SqliteRow> for $name {
            fn from_row(row: &sqlx::sqlite::SqliteRow) -> sqlx::Result<Self> {
                Ok(Self { $($field: sqlx::Row::try_get(row, stringify!($field))?),+ })
            }
        }
    };
}
pub(crate) use from_columns;
