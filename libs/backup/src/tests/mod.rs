//! Tests of whole operations. `harness` has the volumes and the fault injection.

mod clusters;
mod concurrency;
mod cost;
mod damage;
pub(crate) mod harness;
mod inventory;
mod listings;
mod model;
pub(crate) mod overwrite;
mod parsers;
mod repository;
mod s3;
mod sites;
