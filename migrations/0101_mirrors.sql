-- A restore into the volume that is running or has not completed (JSON).
ALTER TABLE volumes ADD COLUMN restore TEXT;
CREATE INDEX volumes_restore ON volumes (name) WHERE restore IS NOT NULL;

-- The role of a volume that several clusters serve in turn.
CREATE TABLE mirrors (
    volume  TEXT PRIMARY KEY,
    mirror  TEXT NOT NULL,                  -- JSON; the next two columns are derived from it
    remote  TEXT,                           -- NULL once the mirror is deleted
    standby INTEGER NOT NULL
) STRICT;
CREATE INDEX mirrors_remote ON mirrors (remote, standby);
CREATE TRIGGER mirrors_insert_log AFTER INSERT ON mirrors
BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER mirrors_update_log AFTER UPDATE ON mirrors
BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER volumes_delete_mirror AFTER DELETE ON volumes
BEGIN DELETE FROM mirrors WHERE volume = OLD.id; END;
