//! The desired state messages of one session: a whole state, and then deltas for which only the changed volumes
//! are loaded.

use std::collections::BTreeSet;

use sqlx::SqliteConnection;
use stor_catalogue::node::data_addresses;
use stor_proto::Features;
use stor_proto::delta::DesiredTracker;
use stor_proto::satellite::Desired;
use stor_proto::satellite::from_controller::Kind;

use super::desired::{self, Loaded};
use super::wire::Addresses;
use crate::cluster::{DesiredChanges, Published};
use crate::security::attach_tokens::Issuer;

/// Every so many renewals of the tokens load the whole state, so that a missed change does not last.
const RENEWALS_PER_WHOLE_LOAD: u32 = 10;

/// The result of [`DesiredUpdates::next`].
#[derive(Debug)]
pub(crate) enum Update {
    Unchanged,
    Send(Box<Kind>),
    NodeDeleted,
}

#[derive(Debug)]
pub(crate) struct DesiredUpdates {
    features: Features,
    plain_data: bool,
    sent: Option<DesiredTracker>,
    /// See [`Published::checked`].
    checked: u64,
    /// See [`Loaded::volatile`].
    volatile: BTreeSet<String>,
    /// The volumes whose sent entries have an attach token. Most volumes of a storage node have none.
    with_tokens: BTreeSet<String>,
    renewals: u32,
    /// The nodes whose addresses were sent. A new address changes no volume, but their entries.
    peers: BTreeSet<String>,
    addresses: Addresses,
}

impl DesiredUpdates {
    pub(crate) fn new(features: Features, plain_data: bool) -> Self {
        Self {
            features,
            plain_data,
            sent: None,
            checked: 0,
            volatile: BTreeSet::new(),
            with_tokens: BTreeSet::new(),
            renewals: 0,
            peers: BTreeSet::new(),
            addresses: Addresses::new(),
        }
    }

    /// Whether the last state told the satellite to retain what it does not mention, or `None` before the first.
    pub(super) fn retains(&self) -> Option<bool> {
        self.sent.as_ref().map(|sent| sent.node().keep)
    }

    pub(crate) fn published(&self) -> Published {
        let sent = self.sent.as_ref().map_or(0, |sent| sent.node().revision);
        let checked = self.checked;
        Published { sent, checked }
    }

    /// Adds the volumes whose attach tokens must be renewed to `changes`.
    pub(crate) fn renew_tokens(&mut self, changes: &mut DesiredChanges) {
        self.renewals = (self.renewals + 1) % RENEWALS_PER_WHOLE_LOAD;
        changes.all |= self.renewals == 0;
        changes.volumes.extend(self.with_tokens.iter().cloned());
    }

    /// Records which of the loaded volumes have a token.
    fn note_tokens(&mut self, desired: &Desired, scope: Option<&[String]>) {
        match scope {
            Some(scope) => scope.iter().for_each(|id| drop(self.with_tokens.take(id))),
            None => self.with_tokens.clear(),
        }
        let attached = desired.engines.iter().filter_map(|engine| engine.volume.as_ref());
        self.with_tokens
            .extend(attached.map(|volume| volume.volume_id.clone()));
        let rebuilt = desired
            .snapshots
            .iter()
            .filter(|one| one.rebuild.is_some() || one.repair.is_some());
        self.with_tokens.extend(rebuilt.map(|one| one.volume_id.clone()));
    }

    /// Loads the changes from a transaction that began after they were collected. The message must be sent.
    pub(crate) async fn next(
        &mut self,
        conn: &mut SqliteConnection,
        (node, issuer): (&str, Issuer<'_>),
        changes: DesiredChanges,
    ) -> Result<Update, sqlx::Error> {
        let revision = changes.revision;
        let scope = self.scope(conn, changes).await?;
        let Some(loaded) = desired::load_volumes(conn, node, issuer, scope).await? else {
            return Ok(Update::NodeDeleted);
        };
        let Loaded {
            mut desired,
            scope,
            volatile,
            peers,
            addresses,
        } = loaded;
        if let Some(sent) = self.sent.as_ref().filter(|_| scope.is_some()) {
            // The transaction may include later entries, whose volumes were not loaded.
            desired.revision = revision.max(sent.node().revision);
        } else {
            (self.peers, self.addresses) = Default::default();
        }
        self.checked = self.checked.max(desired.revision);
        self.volatile = volatile;
        self.note_tokens(&desired, scope.as_deref());
        self.peers.extend(peers);
        self.addresses.extend(addresses);
        desired.plain_data = self.plain_data;
        let message = match &mut self.sent {
            Some(sent) if self.features.contains(Features::DELTAS) => {
                sent.update(desired, scope.as_deref()).map(Kind::DesiredDelta)
            }
            Some(sent) => sent.update(desired.clone(), None).map(|_| Kind::Desired(desired)),
            None => {
                self.sent = Some(DesiredTracker::new(desired.clone()));
                Some(Kind::Desired(desired))
            }
        };
        Ok(message.map_or(Update::Unchanged, |message| Update::Send(Box::new(message))))
    }

    /// The volumes to load, or `None` for all.
    async fn scope(
        &self,
        conn: &mut SqliteConnection,
        changes: DesiredChanges,
    ) -> Result<Option<BTreeSet<String>>, sqlx::Error> {
        let is_incremental = self.features.contains(Features::DELTAS) && !changes.all;
        // A state that ends `keep` must have every volume, also one whose change is not in `changes` yet. The
        // satellite stops whatever it lacks.
        let Some(sent) = self
            .sent
            .as_ref()
            .filter(|sent| is_incremental && !sent.node().keep)
        else {
            return Ok(None);
        };
        let peers = Vec::from_iter(self.peers.clone());
        if data_addresses(conn, &peers).await? != self.addresses {
            return Ok(None);
        }
        let mut scope = changes.volumes;
        scope.extend(changes.others.into_iter().filter(|id| sent.has_volume(id)));
        scope.extend(self.volatile.iter().cloned());
        Ok(Some(scope))
    }
}
