//! The trusted certificate authorities (CAs) and the revoked keys.
//!
//! ```text
//! no row, or [old] --PrepareCa--> [old], next: new --RotateCa--> [new, old] --DropPreviousCa--> [new]
//! ```
//!
//! Preparing a CA replaces any CA that was prepared earlier, and only the prepared CA can become the issuer.
//! Of several concurrent rotations, exactly one therefore succeeds, and every controller has its key. Private
//! keys are stored in the controllers' files, never in the catalogue.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;
use stor_pki::{KeyId, RevokedKeys, TrustBundle};

use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, from_columns, query, statements};
use crate::objects::{recovery, revocation};
use crate::outcome::{Object, Outcome};

/// Maximum number of node keys per tenant, and for the nodes without a tenant. Both revoked and active keys
/// count, so that every active key can be revoked later. Each revoked key adds 32 bytes to the list that is
/// sent to every node.
pub const MAX_NODE_KEYS: u64 = 8192;
/// Maximum number of revoked keys per tenant that belonged to expired nodes. With the node limit, it stays below
/// [`MAX_NODE_KEYS`]. The controllers also reject a key that was dropped from the list, because no node has it.
pub const MAX_EXPIRED_KEYS: u32 = 1024;

statements! {
    JOINED_NODES = "SELECT name FROM identities WHERE role = 'node' ORDER BY name";
    DELETE_IDENTITY_OF_KEY = "DELETE FROM identities WHERE role = 'node' AND key = ?";
    TRUSTED_CAS = "SELECT certificate, bridge, since FROM authorities WHERE place IN (0, 1) ORDER BY place";
    NEXT_CA = "SELECT certificate FROM authorities WHERE place = -1";
    SET_NEXT_CA = "INSERT INTO authorities (place, certificate, since) VALUES (-1, ?, ?) \
        ON CONFLICT (place) DO UPDATE SET certificate = excluded.certificate, since = excluded.since";
    DELETE_NEXT_CA = "DELETE FROM authorities WHERE place = -1";
    IS_PREVIOUS_CA = "SELECT EXISTS (SELECT 1 FROM authorities WHERE place > 0 AND certificate = ?)";
    ADD_CA = "INSERT INTO authorities (place, certificate, bridge, since) VALUES (?, ?, ?, ?)";
    /// Deletes all CAs except the records of dropped ones.
    DELETE_CAS = "DELETE FROM authorities WHERE place <= 1";
    /// Marks the previous CA as dropped. `?` is the index of the log entry, which becomes the CA's `place`.
    DROP_PREVIOUS_CA = "UPDATE authorities SET place = ? WHERE place = 1";
    /// Removes the cross-signed certificate, which is not needed once the previous CA is dropped.
    DROP_CROSS_SIGNED = "UPDATE authorities SET bridge = NULL";
    REVOKED = "SELECT key FROM revoked ORDER BY key";
    REVOKE = "INSERT INTO revoked (key, added, tenant) VALUES (?, ?, ?) ON CONFLICT (key) DO UPDATE SET added = excluded.added";
    IS_REVOKED = "SELECT EXISTS (SELECT 1 FROM revoked WHERE key = ?)";
    /// Counts the revoked and active node keys of a tenant, or of the nodes without a tenant.
    COUNT_KEYS = "SELECT (SELECT COUNT(*) FROM revoked WHERE tenant IS ?1) + (SELECT COUNT(*) FROM identities i \
        JOIN nodes n ON n.name = i.name WHERE i.role = 'node' AND n.tenant IS ?1)";
    /// Deletes the keys that were revoked before a log entry.
    TRIM_REVOKED = "DELETE FROM revoked WHERE added < ?";
    API_TOKENS_PINNING_OTHER_CA = "SELECT name FROM api_tokens WHERE authority IS NOT ?1 AND (expires IS NULL OR expires > ?2) \
        ORDER BY name";
    TENANT_TOKENS_PINNING_OTHER_CA = "SELECT tenant FROM join_tokens WHERE tenant IS NOT NULL AND authority IS NOT ?1 \
        AND expires > ?2 ORDER BY tenant";
}

/// The certificates involved in a CA rotation, in PEM format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CaRotation {
    /// The CA that issues certificates after the rotation.
    pub new: String,
    /// The CA that issued certificates before the rotation.
    pub old: String,
    /// The cross-signed certificate: the new CA's key, signed by the old CA.
    #[serde(rename = "bridge")]
    pub cross_signed: String,
}

/// A stored CA.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredCa {
    /// The CA certificate, in PEM format.
    pub certificate: String,
    /// The CA's key, cross-signed by the previous CA. Present until the previous CA is dropped.
    pub bridge: Option<String>,
    /// Index of the log entry that added the CA.
    pub since: u64,
}

from_columns! { StoredCa: certificate, bridge, since }

/// Loads the trusted CAs, the issuing CA first. If the list is empty, the CA in the controllers' files
/// applies.
pub fn trusted_cas(conn: &mut SqliteConnection) -> Loading<'_, Vec<StoredCa>> {
    query(TRUSTED_CAS, ()).all(conn)
}

/// Loads the certificate (PEM) of the prepared CA. Every controller keeps its key.
pub fn next(conn: &mut SqliteConnection) -> Loading<'_, Option<String>> {
    query(NEXT_CA, ()).optional_value(conn)
}

/// Whether the CA with this certificate (PEM) has been replaced by a rotation.
pub fn is_previous<'a>(conn: &'a mut SqliteConnection, certificate: &'a str) -> Loading<'a, bool> {
    query(IS_PREVIOUS_CA, certificate).value(conn)
}

/// Loads the revoked keys, with the fingerprints of other revoked access.
pub fn revoked(conn: &mut SqliteConnection) -> Loading<'_, RevokedKeys> {
    load_revoked(conn, false)
}

/// Loads the keys and fingerprints that tell a restored catalogue nothing new if a node reports them.
pub fn known_revocations(conn: &mut SqliteConnection) -> Loading<'_, RevokedKeys> {
    load_revoked(conn, true)
}

fn load_revoked(conn: &mut SqliteConnection, with_lifted: bool) -> Loading<'_, RevokedKeys> {
    Box::pin(async move {
        let mut keys: Vec<String> = query(REVOKED, ()).values(conn).await?;
        keys.extend(revocation::fingerprints(conn, with_lifted).await?);
        Ok(keys.into_iter().map(KeyId).collect())
    })
}

/// Whether a key is revoked.
pub fn is_revoked<'a>(conn: &'a mut SqliteConnection, key: &'a str) -> Loading<'a, bool> {
    query(IS_REVOKED, key).value(conn)
}

/// Loads the trust bundle for all controllers and nodes. `issuing` is the CA in this controller's file, which
/// is used if the catalogue lists none.
pub fn trust_bundle<'a>(conn: &'a mut SqliteConnection, issuing: &'a str) -> Loading<'a, TrustBundle> {
    Box::pin(async move {
        let cas = trusted_cas(conn).await?;
        let read = |text: &str| stor_pki::certificate_from_pem(text);
        let mut certificates: Vec<_> = cas.iter().filter_map(|ca| read(&ca.certificate)).collect();
        if certificates.is_empty() {
            certificates.extend(read(issuing));
        }
        Ok(TrustBundle {
            ca_certificates: certificates,
            cross_signed: cas.first().and_then(|ca| read(ca.bridge.as_deref()?)),
            revoked: revoked(conn).await?,
        })
    })
}

/// Loads the names of the nodes that have a certificate, including those that have not connected yet.
pub fn joined(conn: &mut SqliteConnection) -> Loading<'_, BTreeSet<String>> {
    Box::pin(async move {
        let names: Vec<String> = query(JOINED_NODES, ()).values(conn).await?;
        Ok(names.into_iter().collect())
    })
}

/// Loads the tokens that are valid at time `at` and pin a CA other than `issuing` (a fingerprint). Returns
/// the names of the API tokens, and the names of the tenants with such a join token.
pub fn tokens_pinning_other_ca<'a>(
    conn: &'a mut SqliteConnection,
    issuing: &'a str,
    at: &'a Time,
) -> Loading<'a, (Vec<String>, Vec<String>)> {
    Box::pin(async move {
        let api = query(API_TOKENS_PINNING_OTHER_CA, (issuing, at))
            .values(conn)
            .await?;
        let tenants = query(TENANT_TOKENS_PINNING_OTHER_CA, (issuing, at))
            .values(conn)
            .await?;
        Ok((api, tenants))
    })
}

impl Apply<'_> {
    /// Checks the key limit before a node joins. Every key in use reserves an entry in the revocation list,
    /// so a node can always be deleted.
    pub(crate) async fn check_key_limit(&mut self, tenant: Option<&str>, object: &Object) -> ApplyResult<()> {
        let count: u64 = query(COUNT_KEYS, tenant).value(self.conn).await?;
        if count < MAX_NODE_KEYS {
            return Ok(());
        }
        let scope = tenant.map_or_else(
            || "of the cluster".to_owned(),
            |tenant| format!("of tenant {tenant}"),
        );
        let state = format!(
            "cannot join: the nodes {scope} have reached the limit of {MAX_NODE_KEYS} active and revoked keys. \
             Rotate the CA to clear the revoked keys: run `storctl controller rotate-authority`, then run \
             it again with --finish"
        );
        Err(object.wrong_state(state))
    }

    /// Adds a key to the revocation list. It stays there as long as its CA is trusted, because nodes ignore
    /// certificate dates on connections between them.
    pub(crate) async fn revoke(&mut self, key: &str, tenant: Option<&str>) -> ApplyResult<()> {
        self.run(REVOKE, (key, self.index, tenant)).await
    }

    /// Restores revocations that nodes report during recovery, and removes the enrollments and the other access
    /// that the backup still lists for them.
    pub(crate) async fn recover_revoked_keys(&mut self, keys: &[String]) -> ApplyResult {
        let in_recovery = recovery::timeline(self.conn)
            .await?
            .is_some_and(|timeline| timeline.in_recovery);
        let revoked = known_revocations(self.conn).await?;
        let new = |key: &&String| !revoked.contains(&KeyId((*key).clone()));
        let new: Vec<&String> = keys.iter().filter(new).collect();
        if !in_recovery || new.is_empty() {
            return Ok(Outcome::Unchanged);
        }
        for key in Box::pin(self.revoke_all_again(new)).await? {
            // The key's tenant is unknown, so the key counts towards no key limit.
            self.revoke(key, Some("")).await?;
            self.run(DELETE_IDENTITY_OF_KEY, key).await?;
        }
        Ok(Outcome::Changed)
    }

    /// Checks that the rotation starts from the current CA, and that no other rotation is unfinished.
    async fn check_rotation(&mut self, cas: &[StoredCa], rotation: &CaRotation) -> ApplyResult<()> {
        let state = match cas {
            [_, _, ..] => "already trusts two CAs: finish the current rotation first",
            [only] if only.certificate != rotation.old => {
                "has changed its CA since this request was prepared"
            }
            _ => return Ok(()),
        };
        let (object, state) = (self.cluster().await?, state.to_owned());
        Err(object.wrong_state(state))
    }

    pub(crate) async fn prepare_ca(&mut self, rotation: &CaRotation) -> ApplyResult {
        let cas = trusted_cas(self.conn).await?;
        self.check_rotation(&cas, rotation).await?;
        self.run(SET_NEXT_CA, (&rotation.new, self.index)).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn rotate_ca(&mut self, rotation: &CaRotation) -> ApplyResult {
        let cas = trusted_cas(self.conn).await?;
        if cas.first().is_some_and(|first| first.certificate == rotation.new) {
            return Ok(Outcome::Unchanged);
        }
        self.check_rotation(&cas, rotation).await?;
        let object = self.cluster().await?;
        // Only the key of the most recently prepared CA has been distributed to every controller.
        if next(self.conn).await?.is_some_and(|next| next != rotation.new) {
            let state = "is switching to a different CA: another rotation was started after this request";
            return Err(object.wrong_state(state));
        }
        self.run(DELETE_CAS, ()).await?;
        for (rank, certificate, cross_signed) in [
            (0_u8, &rotation.new, Some(&rotation.cross_signed)),
            (1, &rotation.old, None),
        ] {
            self.run(ADD_CA, (rank, certificate, cross_signed, self.index))
                .await?;
        }
        let message = "A new CA now issues certificates; the previous CA remains trusted until the rotation is \
             finished.";
        self.info("authority-succeeded", &object, message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn drop_previous_ca(&mut self, current: &str) -> ApplyResult {
        let cas = trusted_cas(self.conn).await?;
        let [first, _] = cas.as_slice() else {
            return Ok(Outcome::Unchanged);
        };
        if first.certificate != current {
            let object = self.cluster().await?;
            return Err(object.wrong_state("has changed its CA since this request was prepared"));
        }
        self.run(DROP_PREVIOUS_CA, self.index).await?;
        self.run(DROP_CROSS_SIGNED, ()).await?;
        // Keys revoked before the rotation only have certificates of the dropped CA. Keys revoked later may
        // have certificates of the new CA, and stay on the list.
        self.run(TRIM_REVOKED, first.since).await?;
        let object = self.cluster().await?;
        let message = "The previous CA is no longer trusted.";
        self.info("authority-dropped", &object, message).await?;
        Ok(Outcome::Changed)
    }

    /// Aligns the stored CAs with the controllers' CA after a restore. The backup cannot tell how far a
    /// rotation had progressed, and a new CA may have been created since.
    pub(crate) async fn reset_cas_after_restore(&mut self, issuing: &str) -> ApplyResult<()> {
        let cas = trusted_cas(self.conn).await?;
        if cas.first().is_some_and(|first| first.certificate != issuing) {
            self.run(DELETE_CAS, ()).await?;
        }
        // The controllers that held the key of the prepared CA do not belong to the restored cluster.
        self.run(DELETE_NEXT_CA, ()).await
    }
}
