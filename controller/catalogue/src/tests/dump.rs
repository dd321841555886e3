//! A text dump of a catalogue, for comparisons. The tests of running controllers include this file by its
//! path.

use sqlx::{AssertSqlSafe, SqliteConnection};

const SCHEMA: &str = "SELECT group_concat(sql, char(10) ORDER BY type, name) FROM sqlite_schema";
/// Each table with an expression for a row as text. The timestamps in sqlx's migration table come from the clock, not
/// from the log.
const TABLES: &str = "SELECT t.name, (SELECT group_concat('quote(\"' || c.name || '\")', '||'',''||') \
    FROM pragma_table_info(t.name) c) FROM sqlite_schema t WHERE type = 'table' AND name <> '_sqlx_migrations' ORDER BY 1";

/// Dumps the schema and the rows of every table, in storage order. Rows of tables that match `exclude` are
/// omitted.
pub(crate) async fn dump(conn: &mut SqliteConnection, exclude: fn(&str) -> bool) -> String {
    let tables: Vec<(String, String)> = sqlx::query_as(TABLES).fetch_all(&mut *conn).await.unwrap();
    // The tests dump before and after each command, so all tables share one statement.
    let mut parts = vec![SCHEMA.to_owned()];
    for (name, columns) in tables.iter().filter(|(name, _)| !exclude(name)) {
        parts.push(format!(
            "SELECT concat_ws(char(10), '{name}:', group_concat({columns}, char(10))) FROM \"{name}\""
        ));
    }
    let query = sqlx::query_scalar(AssertSqlSafe(parts.join(" UNION ALL ")));
    let texts: Vec<String> = query.fetch_all(conn).await.unwrap();
    texts.join("\n") + "\n"
}

/// A filter for `dump` that excludes no table.
pub(crate) fn nothing(_: &str) -> bool {
    false
}
