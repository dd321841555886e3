-- The networks whose clients act as an API token without sending its secret.
CREATE TABLE source_networks (
    network TEXT PRIMARY KEY,               -- ADDRESS/PREFIX, in canonical form
    token   TEXT NOT NULL                   -- api_tokens.name
) STRICT, WITHOUT ROWID;
CREATE INDEX source_networks_token ON source_networks (token, network);

CREATE TRIGGER api_tokens_delete_networks AFTER DELETE ON api_tokens BEGIN
    DELETE FROM source_networks WHERE token = OLD.name;
END;
