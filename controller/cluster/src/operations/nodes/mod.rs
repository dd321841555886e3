//! Nodes, their maintenance and their engines.

pub mod engine_rollout;
pub mod evacuation;
pub(crate) mod evacuation_plan;
pub mod node_check;
pub mod node_stop;
