-- When the pool's node first reported that its storage is unusable. NULL while it works.
ALTER TABLE pools ADD COLUMN failed_since TEXT;
-- 1: its storage was replaced at least once. Until the pool is ready, its node abandons the previous storage.
ALTER TABLE pools ADD COLUMN replaced INTEGER NOT NULL DEFAULT 0;
-- 1: the replica was on storage that has been replaced. It is rebuilt without delay.
ALTER TABLE replicas ADD COLUMN lost INTEGER NOT NULL DEFAULT 0;
CREATE INDEX replicas_lost ON replicas (lost) WHERE lost = 1;
