//! One module for each object: its row, its statements and queries, its commands and their application.
//!
//! The objects use each other freely, because one command can change several of them.

pub mod annotation;
pub mod api_token;
pub mod attachment;
pub mod backup;
pub mod ca;
pub mod ceiling;
pub mod checksums;
pub mod class;
pub mod cluster;
pub mod cluster_name;
pub mod engine_rollout;
pub mod enrollment;
pub mod event;
pub mod expendable;
pub mod last_backup;
pub mod login;
pub mod mirror;
pub mod node;
pub mod pool;
pub mod protection;
pub mod recovery;
pub mod remote;
pub mod replica;
pub mod revocation;
pub mod schedule;
pub mod scrub;
pub mod secrets;
pub mod signing_key;
pub mod snapshot;
pub mod source_network;
pub mod target;
pub mod tenant;
pub mod transfer;
pub mod usage;
pub mod volume;
pub mod webhook;
