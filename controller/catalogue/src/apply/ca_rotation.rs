//! CA rotation: a new certificate authority replaces the previous one.

use super::{Apply, ApplyResult};
use crate::ca::{self, CaRotation, StoredCa};
use crate::db::query;
use crate::outcome::{Kind, Object, Outcome};
use crate::{api_token, load, sql};

impl Apply<'_> {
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

    pub(super) async fn prepare_ca(&mut self, rotation: &CaRotation) -> ApplyResult {
        let cas = ca::trusted_cas(self.conn).await?;
        self.check_rotation(&cas, rotation).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::SET_NEXT_CA, (&rotation.new, self.index)).await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn rotate_ca(&mut self, rotation: &CaRotation) -> ApplyResult {
        let cas = ca::trusted_cas(self.conn).await?;
        if cas.first().is_some_and(|first| first.certificate == rotation.new) {
            return Ok(Outcome::Unchanged);
        }
        self.check_rotation(&cas, rotation).await?;
        let object = self.cluster().await?;
        // Only the key of the most recently prepared CA has been distributed to every controller.
        if ca::next(self.conn)
            .await?
            .is_some_and(|next| next != rotation.new)
        {
            let state = "is switching to a different CA: another rotation was started after this request";
            return Err(object.wrong_state(state));
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::DELETE_CAS, ()).await?;
        for (rank, certificate, cross_signed) in [
            (0_u8, &rotation.new, Some(&rotation.cross_signed)),
            (1, &rotation.old, None),
        ] {
            self.run(sql::ADD_CA, (rank, certificate, cross_signed, self.index))
                .await?;
        }
        let message = "A new CA now issues certificates; the previous CA remains trusted until the rotation is \
             finished.";
        self.info("authority-succeeded", &object, message).await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn drop_previous_ca(&mut self, current: &str) -> ApplyResult {
        let cas = ca::trusted_cas(self.conn).await?;
        let [first, _] = cas.as_slice() else {
            return Ok(Outcome::Unchanged);
        };
        if first.certificate != current {
            let object = self.cluster().await?;
            return Err(object.wrong_state("has changed its CA since this request was prepared"));
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::DROP_PREVIOUS_CA, self.index).await?;
        self.run(sql::DROP_CROSS_SIGNED, ()).await?;
        // Keys revoked before the rotation only have certificates of the dropped CA. Keys revoked later may
        // have certificates of the new CA, and stay on the list.
        self.run(sql::TRIM_REVOKED, first.since).await?;
        let object = self.cluster().await?;
        let message = "The previous CA is no longer trusted.";
        self.info("authority-dropped", &object, message).await?;
        Ok(Outcome::Changed)
    }

    /// Aligns the stored CAs with the controllers' CA after a restore. The backup cannot tell how far a
    /// rotation had progressed, and a new CA may have been created since.
    pub(super) async fn reset_cas_after_restore(&mut self, issuing: &str) -> ApplyResult<()> {
        let cas = ca::trusted_cas(self.conn).await?;
        if cas.first().is_some_and(|first| first.certificate != issuing) {
            self.run(sql::DELETE_CAS, ()).await?;
        }
        // The controllers that held the key of the prepared CA do not belong to the restored cluster.
        self.run(sql::DELETE_NEXT_CA, ()).await
    }

    pub(super) async fn renew_api_token(&mut self, id: &str, ca_fingerprint: &str) -> ApplyResult {
        let Some(token) = api_token::token_by_id(self.conn, id).await? else {
            return Err(Object::new(Kind::Token, id).not_found());
        };
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let renewed = query(sql::RENEW_API_TOKEN, (ca_fingerprint, token.name))
            .execute(self.conn)
            .await?;
        Ok(if renewed == 0 {
            Outcome::Unchanged
        } else {
            Outcome::Changed
        })
    }

    pub(super) async fn cluster(&mut self) -> ApplyResult<Object> {
        let id = load::cluster_id(self.conn).await?;
        let id = id.map(|id| id.to_string()).unwrap_or_default();
        Ok(Object::new(Kind::Cluster, id))
    }
}
