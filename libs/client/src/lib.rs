//! The rules that the clients of the REST API share: `storctl`, the CSI driver, LINSTOR's API and the console.
//!
//! A request returns when the catalogue has recorded it. A [goal] says when the nodes have done the work. The
//! module of each object has its goals, and [`settings`] turns settings into requests.
//!
//! A client keeps only its deadlines, its output and its error codes. Where clients differ on purpose, each has its own
//! goal here.

pub mod attachment;
pub mod goal;
pub mod pool;
pub mod settings;
pub mod snapshot;
pub mod tone;
pub mod transport;
pub mod volume;
