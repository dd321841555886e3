-- Orders the snapshots of this cluster and their backups. NULL: the snapshot is older than all that have a number.
ALTER TABLE snapshots ADD COLUMN sequence INTEGER;
ALTER TABLE recent_backups ADD COLUMN sequence INTEGER;
-- A sequence number is a log index plus this. It rises if a remote has higher numbers from an earlier catalogue.
ALTER TABLE cluster ADD COLUMN sequence_offset INTEGER NOT NULL DEFAULT 0;

-- How often the schedule was taken back from a time in the future, and the latest such time in Unix seconds.
ALTER TABLE schedules ADD COLUMN rewinds INTEGER NOT NULL DEFAULT 0;
ALTER TABLE schedules ADD COLUMN rewound_from INTEGER NOT NULL DEFAULT 0;

-- The volumes that several clusters serve in turn, and that belong together.
CREATE TABLE mirror_groups (
    id           TEXT PRIMARY KEY,
    mirror_group TEXT NOT NULL              -- JSON
) STRICT;
