//! The compatibility tests. They have a binary of their own because they link the daemons' libraries.

// Test names start with their suite, which the filters in `.config/nextest.toml` rely on.
#[path = "mod.rs"]
mod compatibility;
