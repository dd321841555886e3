//! Nodes, their maintenance and their engines.

pub(super) mod engines;
pub(super) mod node_check;
pub(super) mod node_cordon;
pub(super) mod node_drain;
pub(super) mod nodes;
