-- Seconds for which a deleted volume of the class stays in the trash. 0: it is deleted at once.
ALTER TABLE classes ADD COLUMN keep_deleted INTEGER NOT NULL DEFAULT 0;

-- The deletion of the volume, while it can be undone (JSON). The volume is also retired.
ALTER TABLE volumes ADD COLUMN trash TEXT;
CREATE INDEX volumes_trash ON volumes (name) WHERE trash IS NOT NULL;
-- The names that the volume had before, oldest first (JSON).
ALTER TABLE volumes ADD COLUMN former_names TEXT NOT NULL DEFAULT '[]';

-- The seconds that leaders have counted on their monotonic clocks while volumes were in the trash.
ALTER TABLE cluster ADD COLUMN trash_clock INTEGER NOT NULL DEFAULT 0;

-- The annotations of a volume in the trash have the kind 'trash/ID', and the name '' or '@SNAPSHOT'.
CREATE TRIGGER volumes_delete_trash_annotations AFTER DELETE ON volumes WHEN OLD.trash IS NOT NULL BEGIN
    DELETE FROM annotations WHERE kind = 'trash/' || OLD.id;
END;
