-- The progress of the file system freeze; NULL if none was requested.
ALTER TABLE snapshots ADD COLUMN freeze TEXT CHECK (freeze IN ('requested', 'held', 'confirmed', 'skipped'));
