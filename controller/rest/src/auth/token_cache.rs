//! Tokens as a controller knows them, so that a right one is recognised at once and a wrong one costs next to nothing.
//!
//! Whoever comes with a token that is not known waits for the next look at the catalogue, and then for one that has heard
//! the leader: the token may have been made a moment ago. However many wait, they share these looks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use stor_pki::AccessToken;
use tokio::time::Instant;

use super::authorize::wrong;
use crate::server::leader_proxy::Front;
use crate::problem::Failure;
use stor_catalogue::api_token;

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
    async fn look(&self, front: &Front) -> bool {
        let looked = async {
            let mut look = front.cluster.look_local().await?;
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

    /// The public part of a token whose secret is the right one.
    pub(crate) async fn recognise(&self, front: &Front, token: &AccessToken) -> Result<String, Response> {
        let (id, hash) = (token.id.to_string(), token.secret.hash());
        if self.knows(&id, &hash) {
            return Ok(id);
        }
        let since = Instant::now();
        self.here.after(since, self.look(front)).await;
        if self.knows(&id, &hash) {
            return Ok(id);
        }
        let heard = async { front.catch_up().await.is_ok() && self.look(front).await };
        let heard = self.leader.after(since, heard).await;
        if self.knows(&id, &hash) {
            return Ok(id);
        }
        if !heard {
            let why = front.no_quorum().await.unwrap_or_else(Failure::no_leader);
            return Err(why.into_response());
        }
        tokio::time::sleep(PENANCE).await;
        Err(wrong())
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
