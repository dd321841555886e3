//! Calls that include the sector size and the encryption of volumes.

use reqwest::Method;

use super::backup::dry_run;
use super::mutation::{body, segment};
use super::{Client, Error, Filter};
use crate::objects::{
    AdoptionRequest, ClassDetails, ClassRequest, Plan, Rekey, VolumeDetails, VolumeRequest,
};

const VOLUMES: &str = "/api/v1/volumes";
const CLASSES: &str = "/api/v1/classes";

impl Client {
    /// Like [`Client::volumes`], with the format of each volume.
    pub async fn volumes_with_details(&self, filter: &Filter) -> Result<Vec<VolumeDetails>, Error> {
        self.list(VOLUMES, filter).await
    }

    /// Like [`Client::volume`], with the volume's format.
    pub async fn volume_details(&self, name: &str) -> Result<VolumeDetails, Error> {
        self.get(&volume_path(name, "")).await
    }

    /// Like [`Client::create_volume`], with a format.
    pub async fn create_volume_with(&self, request: &VolumeRequest) -> Result<VolumeDetails, Error> {
        self.exchange(Method::POST, VOLUMES, body(request)).await
    }

    /// Dry run of [`Client::create_volume_with`].
    pub async fn plan_volume(&self, request: &VolumeRequest) -> Result<Plan, Error> {
        self.exchange(Method::POST, &dry_run(VOLUMES), body(request))
            .await
    }

    /// Replaces the wrapped key of an encrypted volume.
    pub async fn rekey_volume(&self, name: &str, rekey: &Rekey) -> Result<VolumeDetails, Error> {
        self.exchange(Method::POST, &volume_path(name, "/rekey"), body(rekey))
            .await
    }

    /// Dry run of [`Client::rekey_volume`].
    pub async fn plan_rekey(&self, name: &str, rekey: &Rekey) -> Result<Plan, Error> {
        self.exchange(Method::POST, &dry_run(&volume_path(name, "/rekey")), body(rekey))
            .await
    }

    /// Like [`Client::adopt_volume`], with a format.
    pub async fn adopt_volume_with(
        &self,
        name: &str,
        request: &AdoptionRequest,
    ) -> Result<VolumeDetails, Error> {
        self.exchange(Method::POST, &volume_path(name, "/adopt"), body(request))
            .await
    }

    /// Dry run of [`Client::adopt_volume_with`].
    pub async fn plan_adoption(&self, name: &str, request: &AdoptionRequest) -> Result<Plan, Error> {
        self.exchange(
            Method::POST,
            &dry_run(&volume_path(name, "/adopt")),
            body(request),
        )
        .await
    }

    /// Like [`Client::classes`], with the sector size of each class.
    pub async fn classes_with_details(&self) -> Result<Vec<ClassDetails>, Error> {
        self.list(CLASSES, &Filter::default()).await
    }

    /// Like [`Client::class`], with the sector size.
    pub async fn class_details(&self, name: &str) -> Result<ClassDetails, Error> {
        self.get(&format!("{CLASSES}/{}", segment(name))).await
    }

    /// Like [`Client::create_class`], with a sector size.
    pub async fn create_class_with(&self, request: &ClassRequest) -> Result<ClassDetails, Error> {
        self.exchange(Method::POST, CLASSES, body(request)).await
    }

    /// Dry run of [`Client::create_class_with`].
    pub async fn plan_class(&self, request: &ClassRequest) -> Result<Plan, Error> {
        self.exchange(Method::POST, &dry_run(CLASSES), body(request))
            .await
    }
}

fn volume_path(name: &str, action: &str) -> String {
    format!("{VOLUMES}/{}{action}", segment(name))
}
