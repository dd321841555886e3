CREATE TABLE schedules (
    id           TEXT PRIMARY KEY,
    name         TEXT NOT NULL UNIQUE,
    spec         TEXT NOT NULL,             -- times, target and retention (JSON)
    created      TEXT NOT NULL,
    revision     INTEGER NOT NULL,
    run          TEXT,                      -- the latest run (JSON); NULL before the first
    cursor       TEXT                       -- the run continues after this volume name; NULL when it has ended
) STRICT, WITHOUT ROWID;

-- The volumes whose latest scheduled snapshot failed.
CREATE TABLE schedule_failures (
    schedule     TEXT NOT NULL,
    volume_name  TEXT NOT NULL,
    planned      INTEGER NOT NULL,          -- planned time of the run, in Unix seconds
    reason       TEXT NOT NULL,
    PRIMARY KEY (schedule, volume_name)
) STRICT, WITHOUT ROWID;
CREATE INDEX schedule_failures_volume ON schedule_failures (volume_name);

-- The id of the schedule that owns the snapshot, and the planned time of its run in Unix seconds.
ALTER TABLE snapshots ADD COLUMN schedule TEXT;
ALTER TABLE snapshots ADD COLUMN planned INTEGER;
-- The schedule's retention must be applied to the volume once this snapshot is ready or has failed.
ALTER TABLE snapshots ADD COLUMN prune_pending INTEGER NOT NULL DEFAULT 0;
CREATE INDEX snapshots_schedule ON snapshots (schedule, volume) WHERE schedule IS NOT NULL;
CREATE INDEX snapshots_prune_pending ON snapshots (queued) WHERE prune_pending = 1;
