//! A text dump of a catalogue, for comparisons. The tests of running controllers include this file by its
//! path.

use sqlx::{AssertSqlSafe, Row, SqliteConnection};

/// Dumps the schema and the rows of every table, in storage order. Rows of tables that match `exclude` are
/// omitted.
pub(crate) async fn dump(conn: &mut SqliteConnection, exclude: fn(&str) -> bool) -> String {
    let objects =
        sqlx::query("SELECT name, sql FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY type, name")
            .fetch_all(&mut *conn)
            .await
            .unwrap();
    let mut text = String::new();
    for object in objects {
        let (name, sql): (String, String) = (object.get(0), object.get(1));
        text = format!("{text}{sql}\n");
        // The timestamps in sqlx's migration table come from the clock, not from the log.
        if !sql.starts_with("CREATE TABLE") || name == "_sqlx_migrations" || exclude(&name) {
            continue;
        }
        let columns = format!(
            "SELECT group_concat('quote(\"' || name || '\")', '||'',''||') FROM pragma_table_info('{name}')"
        );
        let columns: String = sqlx::query_scalar(AssertSqlSafe(columns))
            .fetch_one(&mut *conn)
            .await
            .unwrap();
        let rows = format!("SELECT {columns} FROM \"{name}\"");
        let rows: Vec<String> = sqlx::query_scalar(AssertSqlSafe(rows))
            .fetch_all(&mut *conn)
            .await
            .unwrap();
        text = format!("{text}{}\n", rows.join("\n"));
    }
    text
}

/// A filter for `dump` that excludes no table.
pub(crate) fn nothing(_: &str) -> bool {
    false
}
