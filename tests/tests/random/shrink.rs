//! Replays a list of steps, and shrinks one that fails.

use std::time::{Duration, Instant};

use super::verdicts::{Outcome, invariant};
use super::world::World;

/// A cluster on which steps have run, and whether they kept the invariants.
pub(super) type Run = (World, anyhow::Result<()>);

/// Runs steps on a new cluster, and lets it settle.
pub(super) fn replay(steps: &[String]) -> anyhow::Result<Run> {
    let mut world = World::start(steps.first().map_or("", String::as_str))?;
    let middle = steps[1..].iter().map(String::as_str);
    let last = steps
        .last()
        .is_none_or(|last| last != "settle")
        .then_some("settle");
    let result = middle.chain(last).try_for_each(|step| {
        if world.step(step)? == Outcome::Refused {
            println!("refused or not applicable: {step}");
        }
        Ok(())
    });
    Ok((world, result))
}

/// Drops ever shorter parts of a list, as long as the rest violates the same invariant and there is time.
pub(super) fn shrink(mut steps: Vec<String>, violated: &str, time: Duration) -> anyhow::Result<Vec<String>> {
    let (start, mut length) = (Instant::now(), steps.len() / 2);
    while length > 0 {
        // The first step starts the cluster.
        let mut end = steps.len();
        while end > length && start.elapsed() < time {
            let shorter = [&steps[..end - length], &steps[end..]].concat();
            if replay(&shorter)?
                .1
                .is_err_and(|error| invariant(&error) == Some(violated))
            {
                steps = shorter;
            }
            end -= length;
        }
        length /= 2;
    }
    Ok(steps)
}
