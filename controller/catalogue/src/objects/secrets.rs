//! The secrets in a backup of the catalogue.
//!
//! These functions work on a copy of the database, outside the log. A backup has its secrets only in one encrypted
//! value. Its rows keep everything else, so that a restore without the key loses nothing more.

use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;
use stor_api::objects::Secret;

use crate::db::{Json, Loading, query, statements};
use crate::objects::{login, remote, target, webhook};

statements! {
    REMOTE_TEXTS = "SELECT name, spec FROM remotes";
    SET_REMOTE_TEXT = "UPDATE remotes SET spec = ?2 WHERE name = ?1";
    TARGET_TEXTS = "SELECT name, target FROM targets";
    SET_TARGET_TEXT = "UPDATE targets SET target = ?2 WHERE name = ?1";
    WEBHOOK_TEXTS = "SELECT name, spec FROM webhooks";
    SET_WEBHOOK_TEXT = "UPDATE webhooks SET spec = ?2 WHERE name = ?1";
    OIDC_TEXTS = "SELECT '', settings FROM oidc";
    SET_OIDC_TEXT = "UPDATE oidc SET settings = ?2 WHERE ?1 = ''";
    DELETE_WEBHOOKS = "DELETE FROM webhooks";
    /// A backup of an earlier release lacks the table.
    HAS_SEALED = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = 'sealed_secrets')";
    STORE_SEALED = "INSERT INTO sealed_secrets VALUES (?)";
    TAKE_SEALED = "DELETE FROM sealed_secrets RETURNING sealed";
}

/// The stored text of the rows that have secrets, by their names. Backups store its JSON form.
#[derive(Default, Serialize, Deserialize)]
pub struct Withheld {
    remotes: Vec<(String, String)>,
    targets: Vec<(String, String)>,
    webhooks: Vec<(String, String)>,
    oidc: Vec<(String, String)>,
    /// What a restore without them lacks, as phrases with a remedy. It names no secret.
    #[serde(skip)]
    pub losses: Vec<String>,
}

impl std::fmt::Debug for Withheld {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("[redacted]")
    }
}

/// Empties every secret, and returns the rows as they were. The old text stays in the file's free space.
pub fn withhold(conn: &mut SqliteConnection) -> Loading<'_, Withheld> {
    Box::pin(async move {
        let mut withheld = Withheld {
            remotes: query(REMOTE_TEXTS, ()).all(conn).await?,
            targets: query(TARGET_TEXTS, ()).all(conn).await?,
            webhooks: query(WEBHOOK_TEXTS, ()).all(conn).await?,
            oidc: query(OIDC_TEXTS, ()).all(conn).await?,
            losses: Vec::new(),
        };
        let losses = &mut withheld.losses;
        for remote::Remote { mut spec, .. } in remote::remotes(conn).await? {
            let (name, public) = (spec.name.clone(), spec.settings.without_secrets());
            if public != std::mem::replace(&mut spec.settings, public.clone()) {
                losses.push(format!(
                    "the secrets of remote {name}: repeat its `storctl remote create`"
                ));
                query(SET_REMOTE_TEXT, (name, Json(spec))).execute(conn).await?;
            }
        }
        for mut one in target::targets(conn).await? {
            let name = one.spec.name.clone();
            if one.spec.authenticates() {
                one.spec.withhold_secrets();
                losses.push(format!(
                    "the secrets of target {name}: run `storctl target set {name} --rotate-secret`"
                ));
                query(SET_TARGET_TEXT, (name, Json(one))).execute(conn).await?;
            }
        }
        for webhook::Webhook { mut spec, .. } in webhook::webhooks(conn).await? {
            let name = spec.name.clone();
            (spec.url, spec.secret) = (Secret::default(), Secret::default());
            losses.push(format!("webhook {name}: repeat its `storctl webhook create`"));
            query(SET_WEBHOOK_TEXT, (name, Json(spec))).execute(conn).await?;
        }
        if let Some((mut settings, _)) = login::provider(conn).await?
            && settings.client_secret.take().is_some()
        {
            losses.push("the secret of the login provider: repeat `storctl oidc set`".to_owned());
            query(SET_OIDC_TEXT, ("", Json(settings))).execute(conn).await?;
        }
        Ok(withheld)
    })
}

/// Undoes [`withhold`]. Without the rows, removes the webhooks, which are nothing without their addresses.
pub fn put_back(conn: &mut SqliteConnection, withheld: Option<Withheld>) -> Loading<'_, ()> {
    Box::pin(async move {
        let Some(withheld) = withheld else {
            return query(DELETE_WEBHOOKS, ()).execute(conn).await.map(drop);
        };
        for (statement, rows) in [
            (SET_REMOTE_TEXT, withheld.remotes),
            (SET_TARGET_TEXT, withheld.targets),
            (SET_WEBHOOK_TEXT, withheld.webhooks),
            (SET_OIDC_TEXT, withheld.oidc),
        ] {
            for row in rows {
                query(statement, row).execute(conn).await?;
            }
        }
        Ok(())
    })
}

/// Stores the encrypted form of [`Withheld`].
pub async fn store_sealed(conn: &mut SqliteConnection, sealed: Vec<u8>) -> sqlx::Result<()> {
    sqlx::query(STORE_SEALED)
        .bind(sealed)
        .execute(conn)
        .await
        .map(drop)
}

/// Removes and returns what [`store_sealed`] has stored.
pub fn take_sealed(conn: &mut SqliteConnection) -> Loading<'_, Option<Vec<u8>>> {
    Box::pin(async move {
        if !query(HAS_SEALED, ()).value::<bool>(conn).await? {
            return Ok(None);
        }
        Ok(query(TAKE_SEALED, ()).values(conn).await?.pop())
    })
}
