//! Tokens as a controller knows them, so that a right one is recognised at once and a wrong one costs next to nothing.
//!
//! Whoever comes with a token that is not known waits for the next look at the catalogue, and then for one that has heard
//! the leader: the token may have been made a moment ago. However many wait, they share these looks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use stor_catalogue::api_token;
use stor_cluster::cluster::Cluster;
use stor_pki::AccessToken;
use tokio::time::Instant;

/// Between two looks of a kind.
const PAUSE: Duration = Duration::from_millis(250);
/// How long a wrong token waits for its answer, besides.
const PENANCE: Duration = Duration::from_millis(250);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Door {
    /// Public part and hash of the secret. Whether a token is still good, and for what, the leader looks up each time.
    known: Mutex<Arc<HashMap<String, String>>>,
    here: Shared,
    leader: Shared,
}

/// Why a token was not accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unverified {
    /// The cluster has no such token.
    Wrong,
    /// This controller does not know it and cannot ask the leader.
    NoLeader,
}

/// Something that is done for all who wait for it.
#[derive(Debug, Default)]
struct Shared(tokio::sync::Mutex<Option<(Instant, bool)>>);

impl Shared {
    /// Answers what `work` answered that was begun after `since`, by whomever. Cancel-safe.
    async fn after(&self, since: Instant, work: impl Future<Output = bool>) -> bool {
        let mut last = self.0.lock().await;
        if let Some((begun, done)) = *last {
            if begun >= since {
                return done;
            }
            tokio::time::sleep_until(begun + PAUSE).await;
        }
        let begun = Instant::now();
        let done = work.await;
        *last = Some((begun, done));
        done
    }
}

impl Door {
    fn knows(&self, id: &str, hash: &str) -> bool {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(id).is_some_and(|one| one == hash)
    }

    /// Takes the tokens this controller has.
    async fn look(&self, cluster: &Cluster) -> bool {
        let looked = async {
            let mut look = cluster.look_local().await?;
            api_token::tokens(look.rows(), "", u64::MAX)
                .await
                .map_err(Into::into)
        };
        let tokens: Result<_, stor_cluster::cluster::Trouble> = looked.await;
        let Ok(tokens) = tokens else { return false };
        let known = tokens.into_iter().map(|token| (token.id, token.secret)).collect();
        *self.known.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(known);
        true
    }

    /// The public part of a token whose secret is the right one. `catch_up` is awaited if the token may be
    /// newer than this controller's catalogue, and tells whether the leader was reached.
    pub(crate) async fn recognise(
        &self,
        cluster: &Cluster,
        token: &AccessToken,
        catch_up: impl Future<Output = bool>,
    ) -> Result<String, Unverified> {
        let (id, hash) = (token.id.to_string(), token.secret.hash());
        if self.knows(&id, &hash) {
            return Ok(id);
        }
        let since = Instant::now();
        self.here.after(since, self.look(cluster)).await;
        if self.knows(&id, &hash) {
            return Ok(id);
        }
        let heard = async { catch_up.await && self.look(cluster).await };
        let heard = self.leader.after(since, heard).await;
        if self.knows(&id, &hash) {
            return Ok(id);
        }
        if !heard {
            return Err(Unverified::NoLeader);
        }
        tokio::time::sleep(PENANCE).await;
        Err(Unverified::Wrong)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn all_who_wait_share_one_look() {
        let (shared, looks) = (Arc::new(Shared::default()), Arc::new(AtomicU32::new(0)));
        let since = Instant::now();
        let waiting: Vec<_> = (0..100)
            .map(|_| {
                let (shared, looks) = (Arc::clone(&shared), Arc::clone(&looks));
                tokio::spawn(async move {
                    let work = async {
                        looks.fetch_add(1, Ordering::SeqCst);
                        false
                    };
                    shared.after(since, work).await
                })
            })
            .collect();
        for one in waiting {
            assert!(!one.await.unwrap());
        }
        assert_eq!(looks.load(Ordering::SeqCst), 1);
        // Who comes later has to know what is true then.
        assert!(shared.after(Instant::now(), async { true }).await);
    }
}
