-- How long engines wait for a silent or slow replica (JSON). An empty object selects the defaults.
ALTER TABLE classes ADD COLUMN timeouts TEXT NOT NULL DEFAULT '{}';
