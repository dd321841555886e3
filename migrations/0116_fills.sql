-- JSON, while the first replicas of the volume fill from a backup or an NBD export.
ALTER TABLE volumes ADD COLUMN fill TEXT;
-- The volume is a read-only view of a backup, and is deleted after this time.
ALTER TABLE volumes ADD COLUMN view_ends TEXT;
CREATE INDEX volumes_views ON volumes (view_ends) WHERE view_ends IS NOT NULL;
