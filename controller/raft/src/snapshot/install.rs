//! Snapshot installation: replaces the contents of the catalogue with those of a snapshot, in one
//! transaction.
//!
//! The file itself is not replaced, because other connections have it open, and a write-ahead log that
//! belongs to another file would corrupt it. Readers see the old contents until the commit and the new
//! contents after it.

use std::path::Path;

use sqlx::{AssertSqlSafe, Connection, Row, SqliteConnection};

/// Copies the schema and all rows from the snapshot. On error, the catalogue is unchanged.
pub(crate) async fn install(conn: &mut SqliteConnection, snapshot: &Path) -> Result<(), sqlx::Error> {
    let path = snapshot
        .to_str()
        .ok_or_else(|| sqlx::Error::Configuration("the path is not UTF-8".into()))?;
    // Disable foreign keys first, because the pragma has no effect inside a transaction. Tables are replaced
    // one by one, so references dangle temporarily. The snapshot itself is consistent.
    execute(conn, "PRAGMA foreign_keys = OFF".to_owned()).await?;
    sqlx::query("ATTACH DATABASE ? AS incoming")
        .bind(path)
        .execute(&mut *conn)
        .await?;
    let copied = copy(conn).await;
    let detached = execute(conn, "DETACH DATABASE incoming".to_owned()).await;
    let restored = execute(conn, "PRAGMA foreign_keys = ON".to_owned()).await;
    copied.and(detached).and(restored)
}

async fn copy(conn: &mut SqliteConnection) -> Result<(), sqlx::Error> {
    let mut transaction = conn.begin_with("BEGIN IMMEDIATE").await?;
    drop_all(&mut transaction).await?;
    // Create the tables, then copy their rows, then create the rest. Indexes are faster to build afterwards,
    // and triggers must not fire during the copy.
    for (_, sql) in objects(&mut transaction, "incoming", "type = 'table'").await? {
        execute(&mut transaction, sql).await?;
    }
    for (table, _) in objects(&mut transaction, "incoming", "type = 'table'").await? {
        copy_rows(&mut transaction, &table).await?;
    }
    for (_, sql) in objects(&mut transaction, "incoming", "type != 'table'").await? {
        execute(&mut transaction, sql).await?;
    }
    copy_sequences(&mut transaction).await?;
    transaction.commit().await
}

/// Returns the name and SQL definition of the matching schema objects, excluding SQLite's internal objects
/// and automatic indexes.
async fn objects(
    conn: &mut SqliteConnection,
    schema: &str,
    condition: &str,
) -> Result<Vec<(String, String)>, sqlx::Error> {
    let statement = format!(
        "SELECT name, sql FROM {schema}.sqlite_schema \
         WHERE sql IS NOT NULL AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND {condition} ORDER BY rowid"
    );
    sqlx::query_as(AssertSqlSafe(statement))
        .persistent(false)
        .fetch_all(conn)
        .await
}

async fn drop_all(conn: &mut SqliteConnection) -> Result<(), sqlx::Error> {
    for kind in ["trigger", "view", "table"] {
        for (name, _) in objects(conn, "main", &format!("type = '{kind}'")).await? {
            execute(conn, format!("DROP {kind} main.{}", quote(&name))).await?;
        }
    }
    Ok(())
}

async fn copy_rows(conn: &mut SqliteConnection, table: &str) -> Result<(), sqlx::Error> {
    // Generated columns are computed, not copied.
    let columns: Vec<String> =
        sqlx::query("SELECT name FROM pragma_table_xinfo(?, 'incoming') WHERE hidden = 0 ORDER BY cid")
            .bind(table)
            .fetch_all(&mut *conn)
            .await?
            .iter()
            .map(|row| row.try_get::<String, _>("name").map(|name| quote(&name)))
            .collect::<Result<_, _>>()?;
    let (table, columns) = (quote(table), columns.join(", "));
    execute(
        conn,
        format!("INSERT INTO main.{table} ({columns}) SELECT {columns} FROM incoming.{table}"),
    )
    .await
}

/// Copies the AUTOINCREMENT counters, if any table has one.
async fn copy_sequences(conn: &mut SqliteConnection) -> Result<(), sqlx::Error> {
    let any: bool =
        sqlx::query_scalar("SELECT count(*) > 0 FROM incoming.sqlite_schema WHERE name = 'sqlite_sequence'")
            .persistent(false)
            .fetch_one(&mut *conn)
            .await?;
    if any {
        execute(conn, "DELETE FROM main.sqlite_sequence".to_owned()).await?;
        execute(
            conn,
            "INSERT INTO main.sqlite_sequence (name, seq) SELECT name, seq FROM incoming.sqlite_sequence"
                .to_owned(),
        )
        .await?;
    }
    Ok(())
}

fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Executes a dynamically built statement. Schema statements from a snapshot are trusted, because this crate
/// wrote the snapshot.
async fn execute(conn: &mut SqliteConnection, statement: String) -> Result<(), sqlx::Error> {
    sqlx::query(AssertSqlSafe(statement))
        .persistent(false)
        .execute(conn)
        .await?;
    Ok(())
}
