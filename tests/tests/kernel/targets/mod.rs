//! Block targets, with gateways and kernel initiators in virtual machines.

mod by_hand;
mod conformance;
mod console;
mod failover;
mod initiator;
mod lifecycle;
mod load;
mod rig;
