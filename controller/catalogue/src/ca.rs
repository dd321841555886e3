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

use super::sql;
use crate::db::{Loading, from_columns, query};

/// Maximum number of node keys per tenant, and for the nodes without a tenant. Both revoked and active keys
/// count, so that every active key can be revoked later. Each revoked key adds 32 bytes to the list that is
/// sent to every node.
pub const MAX_NODE_KEYS: u64 = 8192;

/// Maximum number of revoked keys per tenant that belonged to expired nodes. With the node limit, it stays below
/// [`MAX_NODE_KEYS`]. The controllers also reject a key that was dropped from the list, because no node has it.
pub const MAX_EXPIRED_KEYS: u32 = 1024;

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
    query(sql::TRUSTED_CAS, ()).all(conn)
}

/// Loads the certificate (PEM) of the prepared CA. Every controller keeps its key.
pub fn next(conn: &mut SqliteConnection) -> Loading<'_, Option<String>> {
    query(sql::NEXT_CA, ()).optional_value(conn)
}

/// Whether the CA with this certificate (PEM) has been replaced by a rotation.
pub fn is_previous<'a>(conn: &'a mut SqliteConnection, certificate: &'a str) -> Loading<'a, bool> {
    query(sql::IS_PREVIOUS_CA, certificate).value(conn)
}

/// Loads the revoked keys.
pub fn revoked(conn: &mut SqliteConnection) -> Loading<'_, RevokedKeys> {
    Box::pin(async move {
        let keys: Vec<String> = query(sql::REVOKED, ()).values(conn).await?;
        Ok(keys.into_iter().map(KeyId).collect())
    })
}

/// Whether a key is revoked.
pub fn is_revoked<'a>(conn: &'a mut SqliteConnection, key: &'a str) -> Loading<'a, bool> {
    query(sql::IS_REVOKED, key).value(conn)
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
        let names: Vec<String> = query(sql::JOINED_NODES, ()).values(conn).await?;
        Ok(names.into_iter().collect())
    })
}

/// Loads the tokens that are valid at time `at` and pin a CA other than `issuing` (a fingerprint). Returns
/// the names of the API tokens, and the names of the tenants with such a join token.
pub fn tokens_pinning_other_ca<'a>(
    conn: &'a mut SqliteConnection,
    issuing: &'a str,
    at: &'a str,
) -> Loading<'a, (Vec<String>, Vec<String>)> {
    Box::pin(async move {
        let api = query(sql::API_TOKENS_PINNING_OTHER_CA, (issuing, at))
            .values(conn)
            .await?;
        let tenants = query(sql::TENANT_TOKENS_PINNING_OTHER_CA, (issuing, at))
            .values(conn)
            .await?;
        Ok((api, tenants))
    })
}
