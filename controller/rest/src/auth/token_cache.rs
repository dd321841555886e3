//! Cache of API token hashes. A valid token is recognised immediately, and an invalid one costs very little
//! work.
//!
//! A request with an unknown token waits for the next reload from the local catalogue. If the token is still
//! unknown, the request waits for another reload after this controller has caught up with the leader, because
//! the token may have just been created. All waiting requests share these reloads.
//!
//! The source networks of the tokens are cached too, and an address outside them is treated like an unknown token.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;
use std::time::Duration;

use stor_catalogue::source_network::Network;
use stor_catalogue::{api_token, login};
use stor_cluster::cluster::{Cluster, now};
use stor_host::lock;
use tokio::time::Instant;

use super::authenticate::Credential;

/// Minimum interval between two reloads of the same kind.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_millis(250);
/// Additional delay before an invalid token is rejected.
const AUTH_FAILURE_DELAY: Duration = Duration::from_millis(250);

/// One controller's cache of API token hashes, with shared reloads for unknown tokens.
#[derive(Debug, Default)]
pub(crate) struct TokenCache {
    /// Maps the id of each token and session to the hash of its secret, and to whether only the console may use it.
    /// The leader checks validity and role again for every request.
    hashes: Mutex<HashMap<String, (String, bool)>>,
    /// The source networks of all tokens. The leader selects the token for every request.
    networks: Mutex<HashSet<Network>>,
    local_reload: SharedReload,
    leader_reload: SharedReload,
}

/// The reason why a token was not accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum VerifyError {
    /// The cluster has no such token, or no network with this address.
    Invalid,
    /// This controller does not know the token and cannot reach the leader.
    NoLeader,
}

/// A reload that runs once for all requests that wait for it. Holds the start time and result of the last
/// run.
#[derive(Debug, Default)]
struct SharedReload(tokio::sync::Mutex<Option<(Instant, bool)>>);

impl SharedReload {
    /// Returns the result of a run that started at or after `since`. Runs `work` only if no other task has
    /// done such a run. Cancel-safe.
    async fn after(&self, since: Instant, work: impl Future<Output = bool>) -> bool {
        let mut last = self.0.lock().await;
        if let Some((started, succeeded)) = *last {
            if started >= since {
                return succeeded;
            }
            tokio::time::sleep_until(started + MIN_RELOAD_INTERVAL).await;
        }
        let started = Instant::now();
        let succeeded = work.await;
        *last = Some((started, succeeded));
        succeeded
    }
}

impl TokenCache {
    fn contains(&self, credential: &Credential) -> bool {
        match credential {
            Credential::LocalSocket => true,
            Credential::Token(token) | Credential::Console(token) => {
                let (id, hash) = (token.id.to_string(), token.secret.hash());
                let hashes = lock(&self.hashes);
                hashes.get(&id).is_some_and(|(known, is_console)| {
                    *known == hash && (!is_console || matches!(credential, Credential::Console(_)))
                })
            }
            Credential::Address(address) => {
                let networks = lock(&self.networks);
                Network::containing(*address).any(|network| networks.contains(&network))
            }
        }
    }

    /// Reloads the cache from this controller's catalogue. Returns false if the catalogue cannot be read.
    async fn reload(&self, cluster: &Cluster) -> bool {
        let loading = async {
            let mut view = cluster.local_read_view().await?;
            let tokens = api_token::tokens(view.rows(), "", u64::MAX).await?;
            Ok((tokens, login::sessions(view.rows(), &now()).await?))
        };
        let loaded: Result<_, stor_cluster::cluster::ClusterError> = loading.await;
        let Ok((tokens, sessions)) = loaded else {
            return false;
        };
        let now = now();
        let unexpired = tokens.iter().filter(|token| !token.is_expired(&now));
        let networks = unexpired.flat_map(|token| &token.networks);
        let networks = networks.filter_map(|text| text.parse().ok()).collect();
        *lock(&self.networks) = networks;
        let sessions = sessions
            .into_iter()
            .map(|one| (one.id, (one.secret, one.is_console)));
        let hashes = sessions
            .chain(tokens.into_iter().map(|token| (token.id, (token.secret, false))))
            .collect();
        *lock(&self.hashes) = hashes;
        true
    }

    /// Verifies the secret of a token, or that an address is in a source network. `catch_up` is awaited if the
    /// token may be newer than this controller's catalogue; it returns whether the leader was reached.
    pub(crate) async fn verify(
        &self,
        cluster: &Cluster,
        credential: &Credential,
        catch_up: impl Future<Output = bool>,
    ) -> Result<(), VerifyError> {
        if self.contains(credential) {
            return Ok(());
        }
        let since = Instant::now();
        self.local_reload.after(since, self.reload(cluster)).await;
        if self.contains(credential) {
            return Ok(());
        }
        let caught_up = async { catch_up.await && self.reload(cluster).await };
        let caught_up = self.leader_reload.after(since, caught_up).await;
        if self.contains(credential) {
            return Ok(());
        }
        if !caught_up {
            return Err(VerifyError::NoLeader);
        }
        tokio::time::sleep(AUTH_FAILURE_DELAY).await;
        Err(VerifyError::Invalid)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn concurrent_waiters_share_one_reload() {
        let (shared, reloads) = (Arc::new(SharedReload::default()), Arc::new(AtomicU32::new(0)));
        let since = Instant::now();
        let waiting: Vec<_> = (0..100)
            .map(|_| {
                let (shared, reloads) = (Arc::clone(&shared), Arc::clone(&reloads));
                tokio::spawn(async move {
                    let work = async {
                        reloads.fetch_add(1, Ordering::SeqCst);
                        false
                    };
                    shared.after(since, work).await
                })
            })
            .collect();
        for one in waiting {
            assert!(!one.await.unwrap());
        }
        assert_eq!(reloads.load(Ordering::SeqCst), 1);
        // A later request needs a new reload and does not get the old result.
        assert!(shared.after(Instant::now(), async { true }).await);
    }
}
