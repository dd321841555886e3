-- The schedule comes from a restored catalogue, and deletes nothing until a user has confirmed its retention.
ALTER TABLE schedules ADD COLUMN unconfirmed INTEGER NOT NULL DEFAULT 0;

CREATE INDEX volumes_renamed ON volumes (name) WHERE former_names <> '[]';

-- The volume names that a schedule has backed up. A row outlives its volume, because another one may take the name.
CREATE TABLE backed_up_names (
    name     TEXT PRIMARY KEY,
    tenant   TEXT,
    schedule TEXT NOT NULL,
    revision INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
