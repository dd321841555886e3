//! Whose certificates are believed, and which keys are not.
//!
//! ```text
//! no row, or [old] --PrepareAuthority--> [old], next: new --SucceedAuthority--> [new, old] --DropAuthority--> [new]
//! ```
//!
//! Whoever prepares another one takes the place of the next; only the next can succeed. So of several that are begun at once
//! one comes through, and that one's key is what every controller has. The keys are in files of the controllers, and never here.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;
use stor_pki::{Believed, KeyId, Revoked};

use super::sql;
use crate::query::{Loading, from_columns};

/// Keys of one tenant's nodes, and of the cluster's own: those that are remembered as worth nothing, and those in use, so that
/// there is room for each on the day it is worth nothing. Every node is told the former: 32 bytes for each.
pub const MOST_KEYS: u64 = 8192;

/// One authority takes the place of another. Certificates, PEM.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Succession {
    /// Issues from now on.
    pub new: String,
    /// Did so before.
    pub old: String,
    /// The new one's key, vouched for by the old one.
    pub bridge: String,
}

/// An authority as it is kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Authority {
    /// Its certificate, PEM.
    pub certificate: String,
    /// Its key, vouched for by the one before, as long as there is one.
    pub bridge: Option<String>,
    /// Entry that brought it.
    pub since: u64,
}

from_columns!(Authority {
    certificate,
    bridge,
    since
});

/// The authorities that are believed, the one that issues first. None: the one that the controllers have in their files.
pub fn authorities(conn: &mut SqliteConnection) -> Loading<'_, Vec<Authority>> {
    Box::pin(async move { sqlx::query_as(sql::AUTHORITIES).fetch_all(conn).await })
}

/// Certificate of the authority that is to issue next, PEM: every controller keeps its key.
pub fn next(conn: &mut SqliteConnection) -> Loading<'_, Option<String>> {
    Box::pin(async move { sqlx::query_scalar(sql::NEXT_AUTHORITY).fetch_optional(conn).await })
}

/// Whether another authority has taken the place of this one (PEM).
pub fn is_former<'a>(conn: &'a mut SqliteConnection, certificate: &'a str) -> Loading<'a, bool> {
    Box::pin(async move {
        sqlx::query_scalar(sql::IS_FORMER_AUTHORITY)
            .bind(certificate)
            .fetch_one(conn)
            .await
    })
}

/// Keys that are worth nothing any more.
pub fn revoked(conn: &mut SqliteConnection) -> Loading<'_, Revoked> {
    Box::pin(async move {
        let keys: Vec<String> = sqlx::query_scalar(sql::REVOKED).fetch_all(conn).await?;
        Ok(keys.into_iter().map(KeyId).collect())
    })
}

/// Whom everybody is to believe; `issuing`: the authority of this controller's file, which counts where the catalogue names none.
pub fn believed<'a>(conn: &'a mut SqliteConnection, issuing: &'a str) -> Loading<'a, Believed> {
    Box::pin(async move {
        let known = authorities(conn).await?;
        let read = |text: &str| stor_pki::certificate_from_pem(text);
        let mut certificates: Vec<_> = known.iter().filter_map(|one| read(&one.certificate)).collect();
        if certificates.is_empty() {
            certificates.extend(read(issuing));
        }
        Ok(Believed {
            authorities: certificates,
            bridge: known.first().and_then(|one| read(one.bridge.as_deref()?)),
            revoked: revoked(conn).await?,
        })
    })
}

/// Nodes that have a certificate, though they may not have been heard yet.
pub fn joined(conn: &mut SqliteConnection) -> Loading<'_, BTreeSet<String>> {
    Box::pin(async move {
        let names: Vec<String> = sqlx::query_scalar(sql::JOINED_NODES).fetch_all(conn).await?;
        Ok(names.into_iter().collect())
    })
}

/// Names of tokens that are good at `at` and know the controllers by another authority than `issuing` (its fingerprint):
/// of the API, and of tenants whose nodes join.
pub fn tokens_of_others<'a>(
    conn: &'a mut SqliteConnection,
    issuing: &'a str,
    at: &'a str,
) -> Loading<'a, (Vec<String>, Vec<String>)> {
    Box::pin(async move {
        let api = sqlx::query_scalar(sql::API_TOKENS_OF_OTHERS)
            .bind(issuing)
            .bind(at)
            .fetch_all(&mut *conn)
            .await?;
        let tenants = sqlx::query_scalar(sql::TENANT_TOKENS_OF_OTHERS)
            .bind(issuing)
            .bind(at)
            .fetch_all(conn)
            .await?;
        Ok((api, tenants))
    })
}
