//! A round-robin queue of disk operations, with a per-file limit and a total limit on running operations.
//!
//! A file with a long backlog gets one turn in each round, so it cannot starve the other files.

use std::collections::VecDeque;

/// Limits on the number of operations that run at the same time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) per_file: usize,
    pub(super) total: usize,
}

/// Queued operations, grouped by file. A file is identified by its slot index.
#[derive(Debug)]
pub(super) struct FairQueue<T> {
    limits: Limits,
    files: Vec<File<T>>,
    /// The files that are [ready](File::is_ready), in round-robin order.
    turns: VecDeque<u32>,
    running: usize,
}

#[derive(Debug)]
struct File<T> {
    waiting: VecDeque<T>,
    running: usize,
}

impl<T> File<T> {
    /// Whether an operation waits and the file is below its limit.
    fn is_ready(&self, limits: Limits) -> bool {
        !self.waiting.is_empty() && self.running < limits.per_file
    }
}

impl<T> FairQueue<T> {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            files: Vec::new(),
            turns: VecDeque::new(),
            running: 0,
        }
    }

    /// Whether one more operation would be within the limit of its file.
    pub(super) fn is_below_limit(&self, file: u32) -> bool {
        let file = self.files.get(file as usize);
        file.is_none_or(|file| file.running + file.waiting.len() < self.limits.per_file)
    }

    pub(super) fn push(&mut self, file: u32, operation: T) {
        if self.files.len() <= file as usize {
            self.files.resize_with(file as usize + 1, || File {
                waiting: VecDeque::new(),
                running: 0,
            });
        }
        self.change(file, |file| file.waiting.push_back(operation));
    }

    /// Whether [`FairQueue::start`] would return an operation.
    pub(super) fn can_start(&self) -> bool {
        !self.turns.is_empty() && self.running < self.limits.total
    }

    /// Takes the next operation and its file. It counts as running until [`FairQueue::finish`].
    pub(super) fn start(&mut self) -> Option<(u32, T)> {
        if !self.can_start() {
            return None;
        }
        let index = self.turns.pop_front()?;
        let file = self.files.get_mut(index as usize)?;
        let operation = file.waiting.pop_front()?;
        file.running += 1;
        self.running += 1;
        if file.is_ready(self.limits) {
            self.turns.push_back(index);
        }
        Some((index, operation))
    }

    /// Records that a running operation has finished.
    pub(super) fn finish(&mut self, file: u32) {
        self.running -= 1;
        self.change(file, |file| file.running -= 1);
    }

    /// Removes and returns all queued operations.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.turns.clear();
        self.files.iter_mut().flat_map(|file| file.waiting.drain(..))
    }

    /// Applies a change that may make a file ready.
    fn change(&mut self, index: u32, change: impl FnOnce(&mut File<T>)) {
        let Some(file) = self.files.get_mut(index as usize) else {
            return;
        };
        let was_ready = file.is_ready(self.limits);
        change(file);
        if !was_ready && file.is_ready(self.limits) {
            self.turns.push_back(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(queue: &mut FairQueue<u32>) -> Vec<u32> {
        std::iter::from_fn(|| queue.start())
            .map(|(_, operation)| operation)
            .collect()
    }

    #[test]
    fn file_with_a_backlog_leaves_capacity_for_other_files() {
        let mut queue = FairQueue::new(Limits {
            per_file: 2,
            total: 3,
        });
        (100..200).for_each(|operation| queue.push(1, operation));
        assert_eq!(started(&mut queue), [100, 101]);
        assert!(!queue.is_below_limit(1) && queue.is_below_limit(7));
        queue.push(7, 700);
        assert_eq!(started(&mut queue), [700]);
        queue.finish(1);
        assert_eq!(started(&mut queue), [102]);
        assert_eq!(queue.drain().count(), 97);
        queue.finish(1);
        assert!(!queue.can_start());
    }

    #[test]
    fn files_are_served_round_robin_at_the_total_limit() {
        let mut queue = FairQueue::new(Limits {
            per_file: 4,
            total: 1,
        });
        for operation in [10, 11, 12, 13, 20, 21, 30] {
            queue.push(operation / 10, operation);
        }
        let mut order = Vec::new();
        while let Some((file, operation)) = queue.start() {
            assert!(!queue.can_start());
            order.push(operation);
            queue.finish(file);
        }
        assert_eq!(order, [10, 20, 30, 11, 21, 12, 13]);
    }
}
