//! Rate limit on changes to a node's registration, each of which is written to the catalogue.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Times that a node may say something else of itself one after the other, and after how long once more. Each is written in the
/// catalogue; one that starts, is updated or gets another address does it once.
const NEWS: (u32, Duration) = (20, Duration::from_mins(1));

/// How often each node has said something else of itself lately.
#[derive(Debug, Default)]
pub(crate) struct News(Mutex<BTreeMap<String, (u32, Instant)>>);

impl News {
    /// Whether what a registered node says now may be written.
    pub(crate) fn take(&self, node: &str, now: Instant) -> bool {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Who was silent for long enough has all of it again.
        all.retain(|_, (told, since)| now.saturating_duration_since(*since) < NEWS.1 * *told);
        let (told, since) = all.entry(node.to_owned()).or_insert((0, now));
        while *told > 0 && now.saturating_duration_since(*since) >= NEWS.1 {
            *told -= 1;
            *since += NEWS.1;
        }
        let may = *told < NEWS.0;
        if may {
            *told += 1;
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_another_one_each_time_is_written_seldom() {
        let (news, begin) = (News::default(), Instant::now());
        let told = |node, at| (0..100).filter(|_| news.take(node, at)).count();
        assert_eq!(told("k1", begin), 20);
        assert_eq!(told("k1", begin + NEWS.1 / 2), 0);
        assert_eq!(told("k1", begin + NEWS.1 * 3), 3);
        assert_eq!(told("s1", begin), 20, "another one has its own");
        assert_eq!(told("k1", begin + NEWS.1 * 60), 20);
        assert_eq!(news.0.lock().unwrap().len(), 1, "who is silent is forgotten");
    }
}
