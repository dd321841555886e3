-- When the schedule was resumed or its times were changed. No run is planned before that.
ALTER TABLE schedules ADD COLUMN replanned TEXT;

-- The numbers of successful backups of a volume since the schedule last verified one and last made a full one.
CREATE TABLE schedule_counts (
    volume       TEXT NOT NULL,
    schedule     TEXT NOT NULL,
    unverified   INTEGER NOT NULL,
    incremental  INTEGER NOT NULL,
    PRIMARY KEY (volume, schedule)
) STRICT, WITHOUT ROWID;
CREATE INDEX backup_jobs_schedule ON backup_jobs (schedule, ended, volume) WHERE schedule IS NOT NULL;

-- The newest backups that this cluster has made of each volume, so that a list of volumes needs no remote.
CREATE TABLE recent_backups (
    volume       TEXT NOT NULL,
    remote       TEXT NOT NULL,
    snapshot     TEXT NOT NULL,
    backup       TEXT NOT NULL,             -- its volume name, name and tenant (JSON)
    created      TEXT NOT NULL,             -- when its snapshot was taken
    taken        REAL NOT NULL,             -- the same in Unix seconds
    PRIMARY KEY (volume, remote, snapshot),
    UNIQUE (remote, backup)
) STRICT, WITHOUT ROWID;

CREATE TRIGGER volumes_forget_backups AFTER DELETE ON volumes BEGIN
    DELETE FROM recent_backups WHERE volume = OLD.id;
    DELETE FROM schedule_counts WHERE volume = OLD.id;
END;

-- Only failures of this snapshot, or of the volume's current maintenance engine, are recorded as events.
ALTER TABLE snapshots ADD COLUMN routine INTEGER NOT NULL DEFAULT 0;
ALTER TABLE volumes ADD COLUMN routine_engine INTEGER NOT NULL DEFAULT 0;
