//! The background part of a fill. Of the nodes that can, only the first one sweeps, and the others read its log.

use std::sync::Arc;
use std::time::Duration;

use stor_replication::replica::Content;
use tokio::time::{Instant, sleep};

use super::filler::Filler;
use super::log::PEER_TIMEOUT;
use super::peers::MAX_BLOCKS;
use super::source::SPAN_BLOCKS;
use super::state::State;

/// The number of blocks in a step.
const MIN_STEP: usize = 1;
const FIRST_STEP: usize = 4;
/// The time that a step should take, and the time while clients wait for blocks. They then share the link with one step, not three.
const STEP_TIMES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(200));
/// The steps stay short for this long after a client has waited.
const DEMAND_MEMORY: Duration = Duration::from_secs(2);
/// The delay after a step has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

fn is_awaited(state: &State) -> bool {
    state.demanded_at.is_some_and(|at| at.elapsed() < DEMAND_MEMORY)
}

impl Filler {
    pub(super) async fn sweep(self: &Arc<Self>) -> ! {
        self.until(|state| {
            (state.missing.is_some() && state.has_opened || state.source_error.is_some()).then_some(())
        })
        .await;
        loop {
            if self.has_opened() {
                self.store_known_holes();
            }
            self.until(|state| (self.is_first(state) && state.to_sweep().next().is_some()).then_some(()))
                .await;
            self.update(|state| state.awaits_turn = true);
            let permit = self.remote.sweeps.acquire().await;
            self.update(|state| state.awaits_turn = false);
            let results = tokio::join!(
                self.take_steps(false),
                self.take_steps(true),
                self.take_steps(true)
            );
            drop(permit);
            if results != (true, true, true) {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Whether it is this node's turn: no earlier one is known to download the rest.
    fn is_first(&self, state: &State) -> bool {
        let plan = self.plan.borrow();
        let earlier = plan.nodes.iter().map_while(Option::as_ref);
        let mut claims = earlier
            .filter_map(|node| state.peers.get(&node.name))
            .map(|peer| peer.is_sweeping);
        !plan.is_view && !claims.any(|(is_sweeping, at)| is_sweeping && at.elapsed() < PEER_TIMEOUT)
    }

    /// Returns when nothing is left, another node has taken over, or with `false` when a step has failed.
    async fn take_steps(self: &Arc<Self>, yields: bool) -> bool {
        let mut size = FIRST_STEP;
        loop {
            let next = |state: &mut State| {
                let must_yield =
                    yields && is_awaited(state) && self.is_first(state) && state.to_sweep().next().is_some();
                (!must_yield && state.log.has_room(Instant::now())).then(|| self.next_step(state, size))
            };
            let (blocks, started) = (self.until(next).await, Instant::now());
            if blocks.is_empty() {
                return true;
            }
            let Some(pieces) = self.obtain(&blocks, true).await else {
                return false;
            };
            let target = if is_awaited(&self.state()) {
                STEP_TIMES.1
            } else {
                STEP_TIMES.0
            };
            // Holes say nothing about the link.
            let has_data = pieces.iter().any(|piece| piece.content != Content::Hole);
            if started.elapsed() > target {
                size = (size / 2).max(MIN_STEP);
            } else if started.elapsed() < target / 2 && has_data && blocks.len() == size {
                size = (size * 2).min(MAX_BLOCKS);
            }
        }
    }

    fn next_step(&self, state: &mut State, size: usize) -> Vec<u64> {
        let mut blocks: Vec<u64> = state
            .to_sweep()
            .take(if self.is_first(state) { size } else { 0 })
            .collect();
        let first = blocks.first().copied().unwrap_or_default();
        blocks.retain(|block| *block >= first && block / SPAN_BLOCKS == first / SPAN_BLOCKS);
        for block in &blocks {
            state.wanted.set(*block);
            state.cursor = block + 1;
        }
        blocks
    }
}
