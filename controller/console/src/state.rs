//! The state that all requests to one controller's console share.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use axum::Router;
use stor_host::lock;

use crate::volume_index::VolumeIndex;

/// How long an unused login link is valid.
const LINK_LIFETIME: Duration = Duration::from_hours(1);
/// Maximum number of unused login links, in all and for one token. A new link replaces the oldest.
const MAX_LINKS: usize = 1024;
const MAX_LINKS_PER_TOKEN: usize = 8;

#[derive(Clone)]
pub(crate) struct Console {
    pub(crate) api: Router,
    pub(crate) volumes: Arc<VolumeIndex>,
    links: Arc<Mutex<VecDeque<Link>>>,
}

/// A single-use login link. It exists only in the memory of the controller that issued it.
struct Link {
    /// The hash of the link's secret, which compares in constant time.
    secret: blake3::Hash,
    token: String,
    expires: Instant,
}

impl Console {
    pub(crate) fn new(api: Router) -> Self {
        Self {
            api,
            volumes: Arc::default(),
            links: Arc::default(),
        }
    }

    fn links(&self) -> MutexGuard<'_, VecDeque<Link>> {
        let mut links = lock(&self.links);
        links.retain(|link| link.expires > Instant::now());
        links
    }

    /// Lets `secret` be exchanged once for `token`.
    pub(crate) fn add_link(&self, secret: &str, token: String) {
        let mut links = self.links();
        if links.iter().filter(|link| link.token == token).count() >= MAX_LINKS_PER_TOKEN
            && let Some(oldest) = links.iter().position(|link| link.token == token)
        {
            links.remove(oldest);
        } else if links.len() >= MAX_LINKS {
            links.pop_front();
        }
        let (secret, expires) = (blake3::hash(secret.as_bytes()), Instant::now() + LINK_LIFETIME);
        links.push_back(Link {
            secret,
            token,
            expires,
        });
    }

    /// Returns the token of a link and invalidates the link.
    pub(crate) fn use_link(&self, secret: &str) -> Option<String> {
        let (mut links, secret) = (self.links(), blake3::hash(secret.as_bytes()));
        let index = links.iter().position(|link| link.secret == secret)?;
        links.remove(index).map(|link| link.token)
    }
}
