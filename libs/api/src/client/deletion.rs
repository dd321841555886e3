//! Protection of a volume, and its deletion together with its snapshots.

use reqwest::Method;

use super::backup::dry_run;
use super::mutation::segment;
use super::{Client, Error};
use crate::objects::{Plan, VolumeDetails};

impl Client {
    /// Sets or lifts the protection of a volume against deletion and rollback.
    pub async fn set_protected(&self, name: &str, protected: bool) -> Result<VolumeDetails, Error> {
        self.exchange(Method::POST, &protection_path(name, protected), None)
            .await
    }

    /// Dry run of [`Client::set_protected`].
    pub async fn plan_protected(&self, name: &str, protected: bool) -> Result<Plan, Error> {
        self.exchange(Method::POST, &dry_run(&protection_path(name, protected)), None)
            .await
    }

    /// Like [`Client::delete_volume`], with the volume's snapshots. A refusal leaves all of them in place.
    pub async fn delete_volume_and_snapshots(&self, name: &str, force: bool) -> Result<(), Error> {
        match self
            .call(&Method::DELETE, &deletion_path(name, force, false), None)
            .await
        {
            Err(Error::NotFound { retried: true, .. }) => Ok(()),
            other => other.map(drop),
        }
    }

    /// Dry run of [`Client::delete_volume_and_snapshots`].
    pub async fn plan_deletion_with_snapshots(&self, name: &str, force: bool) -> Result<Plan, Error> {
        self.exchange(Method::DELETE, &deletion_path(name, force, true), None)
            .await
    }
}

fn protection_path(name: &str, protected: bool) -> String {
    let verb = if protected { "protect" } else { "unprotect" };
    format!("/api/v1/volumes/{}/{verb}", segment(name))
}

fn deletion_path(name: &str, force: bool, dry_run: bool) -> String {
    format!(
        "/api/v1/volumes/{}?snapshots=true&force={force}&dry_run={dry_run}",
        segment(name)
    )
}
