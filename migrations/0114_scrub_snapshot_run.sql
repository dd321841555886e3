-- The run of the snapshot checks that began with the scrub, or 0. They need not read what the scrub has verified.
ALTER TABLE scrubs ADD COLUMN snapshot_run INTEGER NOT NULL DEFAULT 0;
