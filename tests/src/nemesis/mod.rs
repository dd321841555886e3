//! Nemesis: injects many kinds of faults, sequential and overlapping, into a cluster under load.
//!
//! [`schedule()`] derives the faults and their timing from a seed. [`FaultInjector`] injects and reverts them.
//! The same seed gives the same schedule, but the behaviour of the real processes differs from run to run.

mod injector;
mod round;
mod schedule;

pub use injector::{FaultInjector, cuts};
pub use round::{Report, Round, Scenario};
pub use schedule::{Fault, Partition, Step, Victim, schedule};
