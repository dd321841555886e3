//! The system test suites, which run real processes.
//!
//! They are one binary, so that they are linked once. A new suite needs a `mod` line here.

mod backups;
mod catalogue;
mod certificate;
mod checksums;
mod clients;
mod console;
mod declarative;
mod encryption;
mod faults;
mod guards;
mod kernel;
mod kubernetes;
mod layout;
mod linstor;
mod manual;
mod mirrors;
mod monitoring;
mod nemesis;
mod openapi;
mod overload;
mod power;
mod programs;
mod random;
mod recovery;
mod refusals;
mod safeguards;
mod setup;
mod snapshots;
mod transfers;
mod upgrade;
mod usability;
