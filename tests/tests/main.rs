//! The system test suites, which run real processes.
//!
//! They are one binary, so that they are linked once. A new suite needs a `mod` line here.

mod attachments;
mod backups;
mod catalogue;
mod checksums;
mod clients;
mod commands;
mod consequences;
mod console;
mod control_plane;
mod declarative;
mod encryption;
mod kernel;
mod kubernetes;
mod layout;
mod linstor;
mod manual;
mod mirrors;
mod monitoring;
mod nemesis;
mod nodes;
mod openapi;
mod overload;
mod power;
mod programs;
mod random;
mod replicas;
mod runbooks;
mod security;
mod setup;
mod snapshots;
mod tenants;
mod transfers;
mod trash;
mod upgrade;
mod usability;
