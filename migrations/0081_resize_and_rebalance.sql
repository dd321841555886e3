-- While a rebalance runs: how many replicas it may move at a time.
ALTER TABLE cluster ADD COLUMN rebalance_moves INTEGER;
-- The largest target of a resize that was cancelled or lowered. Replicas that had already grown keep that size.
ALTER TABLE volumes ADD COLUMN cancelled_size INTEGER;
