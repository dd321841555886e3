//! The way to SQLite: statements, the encoding of their arguments, and the decoding of columns.
//!
//! A row that cannot be decoded is a database error, and is never replaced by a default.

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sqlx::error::BoxDynError;
use sqlx::sqlite::{SqliteArguments, SqliteRow};
use sqlx::{Arguments as _, Error, FromRow, Row, SqliteConnection};
use stor_input::text::printable;
use stor_replication::ids::{ConfigSeq, Lineage, ReplicaId, SnapshotId, VolumeId};
use uuid::Uuid;

use crate::Time;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A query in progress. It is boxed so that it is compiled here, and not again in each crate that awaits it.
pub type Loading<'a, T> = BoxFuture<'a, Result<T>>;

/// Declares the SQL statements of a file, and a test that prepares them against the schema.
macro_rules! statements {
    ($($(#[$doc:meta])* $visibility:vis $name:ident = $sql:literal;)*) => {
        $($(#[$doc])* $visibility const $name: &str = $sql;)*

        #[test]
        fn statements_are_valid_for_the_schema() {
            crate::tests::prepare(&[$((stringify!($name), $name)),*]);
        }
    };
}
pub(crate) use statements;

/// The arguments of a statement: one value, or a tuple of them.
pub(crate) trait Arguments {
    fn add_to(&self, list: &mut SqliteArguments) -> Added;
}

type Added = std::result::Result<(), BoxDynError>;

/// An argument that is stored as JSON. It must have no floats, and only string keys.
pub(crate) struct Json<T>(pub T);

impl<T: Serialize> Arguments for Json<T> {
    fn add_to(&self, list: &mut SqliteArguments) -> Added {
        serde_json::to_string(&self.0)?.add_to(list)
    }
}

impl<T: Arguments + ?Sized> Arguments for &T {
    fn add_to(&self, list: &mut SqliteArguments) -> Added {
        (**self).add_to(list)
    }
}

impl<T: Arguments> Arguments for Option<T> {
    fn add_to(&self, list: &mut SqliteArguments) -> Added {
        match self {
            Some(value) => value.add_to(list),
            None => list.add(None::<i64>),
        }
    }
}

impl Arguments for () {
    fn add_to(&self, _: &mut SqliteArguments) -> Added {
        Ok(())
    }
}

macro_rules! encodings {
    ($($($type:ty),+ => |$value:ident| $encoded:expr;)*) => {
        $($(impl Arguments for $type {
            fn add_to(&self, list: &mut SqliteArguments) -> Added {
                let $value = self;
                list.add($encoded)
            }
        })+)*
    };
}

encodings! {
    str, String, bool, u8, u16, u32, i64 => |value| value;
    Time => |time| time.as_str();
    u64 => |value| integer(*value);
    ConfigSeq => |config| integer(config.0);
    ReplicaId => |replica| replica.0;
    Uuid, VolumeId, SnapshotId, Lineage => |id| id.to_string();
}

/// Converts a value to SQLite's signed integer type. Only "no limit" is beyond its range.
fn integer(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Implements [`Arguments`] for the tuples of up to as many values as there are names.
macro_rules! tuples {
    () => {};
    ($first:ident $($rest:ident)*) => {
        impl<$first: Arguments, $($rest: Arguments),*> Arguments for ($first, $($rest),*) {
            #[expect(non_snake_case, reason = "each value is named after its type")]
            fn add_to(&self, list: &mut SqliteArguments) -> Added {
                let ($first, $($rest),*) = self;
                $first.add_to(list)$(.and_then(|()| $rest.add_to(list)))*
            }
        }
        tuples!($($rest)*);
    };
}

tuples!(A B C D E F G H I J K L M);

/// A statement with its arguments. It borrows nothing.
pub(crate) struct Query {
    statement: &'static str,
    arguments: Result<SqliteArguments>,
}

pub(crate) fn query(statement: &'static str, arguments: impl Arguments) -> Query {
    let mut list = SqliteArguments::default();
    let added = arguments.add_to(&mut list);
    Query {
        statement,
        arguments: added.map(|()| list).map_err(Error::Encode),
    }
}

/// What a row can be decoded to.
pub(crate) trait Record: for<'r> FromRow<'r, SqliteRow> + Send + Unpin + 'static {}

impl<T: for<'r> FromRow<'r, SqliteRow> + Send + Unpin + 'static> Record for T {}

impl Query {
    /// Returns the number of rows that were changed.
    pub(crate) fn execute(self, conn: &mut SqliteConnection) -> Loading<'_, u64> {
        Box::pin(async move {
            let query = sqlx::query_with(self.statement, self.arguments?);
            Ok(query.execute(conn).await?.rows_affected())
        })
    }

    pub(crate) fn rows(self, conn: &mut SqliteConnection) -> Loading<'_, Vec<SqliteRow>> {
        Box::pin(async move {
            sqlx::query_with(self.statement, self.arguments?)
                .fetch_all(conn)
                .await
        })
    }

    pub(crate) fn optional_row(self, conn: &mut SqliteConnection) -> Loading<'_, Option<SqliteRow>> {
        Box::pin(async move {
            sqlx::query_with(self.statement, self.arguments?)
                .fetch_optional(conn)
                .await
        })
    }

    /// Decodes each row as it arrives.
    pub(crate) fn all<T: Record>(self, conn: &mut SqliteConnection) -> Loading<'_, Vec<T>> {
        Box::pin(async move {
            sqlx::query_as_with(self.statement, self.arguments?)
                .fetch_all(conn)
                .await
        })
    }

    pub(crate) fn optional<T: Record>(self, conn: &mut SqliteConnection) -> Loading<'_, Option<T>> {
        let decode = |row: Result<Option<SqliteRow>>| row?.as_ref().map(T::from_row).transpose();
        Box::pin(self.optional_row(conn).map(decode))
    }

    pub(crate) fn one<T: Record>(self, conn: &mut SqliteConnection) -> Loading<'_, T> {
        Box::pin(self.optional(conn).map(|found| found?.ok_or(Error::RowNotFound)))
    }

    /// Like [`Self::all`], for the first column.
    pub(crate) fn values<T: 'static>(self, conn: &mut SqliteConnection) -> Loading<'_, Vec<T>>
    where
        (T,): Record,
    {
        let unwrap = |rows: Vec<(T,)>| rows.into_iter().map(|(value,)| value).collect();
        Box::pin(self.all(conn).map_ok(unwrap))
    }

    pub(crate) fn optional_value<T: 'static>(self, conn: &mut SqliteConnection) -> Loading<'_, Option<T>>
    where
        (T,): Record,
    {
        Box::pin(self.optional(conn).map_ok(|row| row.map(|(value,)| value)))
    }

    pub(crate) fn value<T: 'static>(self, conn: &mut SqliteConnection) -> Loading<'_, T>
    where
        (T,): Record,
    {
        Box::pin(self.one(conn).map_ok(|(value,)| value))
    }
}

pub(crate) fn malformed(column: &str, value: impl std::fmt::Display) -> Error {
    Error::ColumnDecode {
        index: column.into(),
        source: format!("unexpected value {value:?}", value = value.to_string()).into(),
    }
}

/// Decodes a column of text.
pub(crate) fn parsed<T>(row: &SqliteRow, column: &str, parse: impl Fn(&str) -> Option<T>) -> Result<T> {
    let text: &str = row.try_get(column)?;
    parse(text).ok_or_else(|| malformed(column, text))
}

/// Decodes a column of text that may be NULL.
pub(crate) fn optional<T>(
    row: &SqliteRow,
    column: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>> {
    let text: Option<&str> = row.try_get(column)?;
    text.map(|text| parse(text).ok_or_else(|| malformed(column, text)))
        .transpose()
}

pub(crate) fn from_json<T: DeserializeOwned>(text: &str) -> Option<T> {
    serde_json::from_str(text).ok()
}

pub(crate) fn json<T: DeserializeOwned>(row: &SqliteRow, column: &str) -> Result<T> {
    parsed(row, column, from_json)
}

pub(crate) fn uuid(row: &SqliteRow, column: &str) -> Result<Uuid> {
    parsed(row, column, |text| text.parse().ok())
}

/// Implements `FromRow` for a struct whose fields are the columns of the same names.
macro_rules! from_columns {
    ($name:ident: $($field:ident),+) => {
        impl sqlx::FromRow<'_, sqlx::sqlite::SqliteRow> for $name {
            fn from_row(row: &sqlx::sqlite::SqliteRow) -> sqlx::Result<Self> {
                Ok(Self { $($field: sqlx::Row::try_get(row, stringify!($field))?),+ })
            }
        }
    };
}
pub(crate) use from_columns;

/// Gives each variant of an enum the name under which it is stored.
macro_rules! words {
    ($name:ident { $($variant:ident = $word:literal),* }) => {
        impl $name {
            /// The name under which the value is stored.
            pub fn word(self) -> &'static str {
                match self { $(Self::$variant => $word),* }
            }

            /// Parses the stored name.
            pub fn from_word(word: &str) -> Option<Self> {
                match word { $($word => Some(Self::$variant),)* _ => None }
            }
        }
    };
}
pub(crate) use words;

/// Returns a text as it is stored: safe to print on a terminal, and limited in length.
pub(crate) fn stored_text(text: &str) -> String {
    const MAX_TEXT_CHARS: usize = 300;
    printable(text).chars().take(MAX_TEXT_CHARS).collect()
}
