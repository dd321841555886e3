-- Snapshot replicas that the scrub could not check completely.
ALTER TABLE scrubs ADD COLUMN unverified_snapshots INTEGER NOT NULL DEFAULT 0;
