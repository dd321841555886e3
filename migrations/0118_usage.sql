-- What the tenants use, by class and namespace. A tenant is known by its ID, and its rows outlive it.

-- The space at the last measurement, in bytes.
CREATE TABLE usage_now (
    tenant_id   TEXT NOT NULL,
    remote      TEXT NOT NULL,              -- empty for the pools
    class       TEXT NOT NULL,
    namespace   TEXT NOT NULL,
    tenant      TEXT NOT NULL,
    provisioned INTEGER NOT NULL,
    used        INTEGER NOT NULL,
    snapshots   INTEGER NOT NULL,
    backups     INTEGER NOT NULL,
    PRIMARY KEY (tenant_id, remote, class, namespace)
) STRICT, WITHOUT ROWID;

-- The sums of a month. Space is in bytes times seconds, which can exceed an integer.
CREATE TABLE usage_sums (
    month         TEXT NOT NULL,            -- YYYY-MM, in UTC
    tenant_id     TEXT NOT NULL,
    class         TEXT NOT NULL,
    namespace     TEXT NOT NULL,
    tenant        TEXT NOT NULL,
    provisioned   REAL NOT NULL DEFAULT 0,
    used          REAL NOT NULL DEFAULT 0,
    snapshots     REAL NOT NULL DEFAULT 0,
    backups       REAL NOT NULL DEFAULT 0,
    reads         REAL NOT NULL DEFAULT 0,
    read_bytes    REAL NOT NULL DEFAULT 0,
    writes        REAL NOT NULL DEFAULT 0,
    written_bytes REAL NOT NULL DEFAULT 0,
    PRIMARY KEY (month, tenant_id, class, namespace)
) STRICT, WITHOUT ROWID;

CREATE TABLE usage_months (
    month    TEXT PRIMARY KEY,
    seconds  INTEGER NOT NULL,              -- the time that its sums cover
    until    TEXT NOT NULL,                 -- the end of that time
    revision INTEGER NOT NULL               -- index of the entry that last added to it
) STRICT, WITHOUT ROWID;

CREATE TRIGGER usage_months_delete AFTER DELETE ON usage_months
BEGIN DELETE FROM usage_sums WHERE month = OLD.month; END;

-- The last batch of I/O that was added for each pool.
CREATE TABLE usage_batches (
    node  TEXT NOT NULL,
    pool  TEXT NOT NULL,
    batch TEXT NOT NULL,
    PRIMARY KEY (node, pool)
) STRICT, WITHOUT ROWID;

CREATE TRIGGER nodes_delete_usage_batches AFTER DELETE ON nodes
BEGIN DELETE FROM usage_batches WHERE node = OLD.name; END;
