-- Of the places that a scrub has found, those that some copy can't read while all others agree.
ALTER TABLE scrubs ADD COLUMN unreadable INTEGER NOT NULL DEFAULT 0;
-- Places in which copies differed when it began. NULL: it began before every controller counted these and the unreadable ones.
ALTER TABLE scrubs ADD COLUMN inherited INTEGER;
