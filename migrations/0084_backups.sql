CREATE TABLE remotes (
    name         TEXT PRIMARY KEY,
    spec         TEXT NOT NULL,             -- location, secrets, rate limit and granted tenants (JSON)
    created      TEXT NOT NULL,
    revision     INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- The remote is the only record of the backups themselves.
CREATE TABLE backup_jobs (
    id           TEXT PRIMARY KEY,
    remote       TEXT NOT NULL,
    task         TEXT NOT NULL,             -- JSON; the next seven columns are derived from it
    kind         TEXT NOT NULL,             -- backup, restore, verify or delete
    volume       TEXT NOT NULL,             -- id of the volume that was backed up
    volume_name  TEXT NOT NULL,
    names        TEXT NOT NULL,             -- backup names, separated by commas
    snapshots    TEXT NOT NULL,             -- their snapshot ids, separated by commas
    target       TEXT,                      -- id of the volume that a restore fills
    schedule     TEXT,                      -- id of the schedule that started the job
    tenant       TEXT,
    node         TEXT,                      -- NULL while queued, and for a restore
    created      TEXT NOT NULL,
    result       TEXT,                      -- JSON; NULL until the job ends
    ended        INTEGER                    -- index of the log entry that ended the job
) STRICT, WITHOUT ROWID;
CREATE INDEX backup_jobs_unfinished ON backup_jobs (volume, id) WHERE ended IS NULL;
CREATE INDEX backup_jobs_queue ON backup_jobs (node, id) WHERE ended IS NULL;
CREATE INDEX backup_jobs_target ON backup_jobs (target) WHERE target IS NOT NULL;
CREATE INDEX backup_jobs_ended ON backup_jobs (ended) WHERE ended IS NOT NULL;
