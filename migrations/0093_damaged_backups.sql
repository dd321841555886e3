-- The backups in which a verification or a restore has found damage. The remote may be read-only, and the health
-- checks cannot wait for it.
CREATE TABLE damaged_backups (
    remote       TEXT NOT NULL,
    backup       TEXT NOT NULL,             -- its volume name, name and tenant (JSON)
    volume       TEXT NOT NULL,             -- id of the volume that was backed up
    snapshot     TEXT NOT NULL,             -- id of its snapshot
    reason       TEXT NOT NULL,
    PRIMARY KEY (remote, backup)
) STRICT, WITHOUT ROWID;
