-- Sector size and wrapped key (JSON). An empty object means 4096-byte sectors and no encryption.
ALTER TABLE volumes ADD COLUMN format TEXT NOT NULL DEFAULT '{}';
-- NULL means 4096.
ALTER TABLE classes ADD COLUMN sector_size INTEGER;
