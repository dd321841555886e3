-- The I/O limit on the sum of a tenant's volumes (JSON).
ALTER TABLE tenants ADD COLUMN total TEXT NOT NULL DEFAULT '{}';
