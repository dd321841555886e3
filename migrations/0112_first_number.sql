-- The lowest number of a new event or audit entry. A restore of the catalogue raises it.
ALTER TABLE cluster ADD COLUMN first_number INTEGER NOT NULL DEFAULT 0;
