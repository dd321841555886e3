-- The actor that created the token, as the audit log names it. NULL for older tokens.
ALTER TABLE api_tokens ADD COLUMN creator TEXT;
