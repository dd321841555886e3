-- The sectors of which the volume had no good copy when the snapshot was taken (JSON list of offsets).
ALTER TABLE snapshots ADD COLUMN lost TEXT NOT NULL DEFAULT '[]';
-- More than one engine may have attempted it, each with other content.
ALTER TABLE snapshots ADD COLUMN repeated INTEGER NOT NULL DEFAULT 0;
-- It was rebuilt from another snapshot replica.
ALTER TABLE snapshot_copies ADD COLUMN is_copy INTEGER NOT NULL DEFAULT 0;
-- Its snapshot is repeated, and the volume replica in its pool has left the in-sync set since.
ALTER TABLE snapshot_copies ADD COLUMN outdated INTEGER NOT NULL DEFAULT 0;
