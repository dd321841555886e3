-- No new replica is placed on a cordoned node.
ALTER TABLE nodes ADD COLUMN cordoned INTEGER NOT NULL DEFAULT 0;
-- The volume's class as it was before its placement rules were changed (JSON).
ALTER TABLE volumes ADD COLUMN pinned_class TEXT;
-- Whether a user chose min_in_sync. NULL if it was not set since the volume was created.
ALTER TABLE volumes ADD COLUMN min_in_sync_explicit INTEGER;
-- The value that min_in_sync takes when the desired number of replicas is in sync.
ALTER TABLE volumes ADD COLUMN min_in_sync_target INTEGER;
