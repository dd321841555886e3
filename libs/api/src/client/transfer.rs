//! Calls for imports and exports. See [`crate::transfer`].

use std::sync::atomic::Ordering;

use reqwest::Method;

use super::mutation::{body, segment};
use super::{Client, Error, Response};
use crate::objects::Plan;
use crate::transfer::{ExportRequest, ImportRequest, ImportSummary, Transfer, chunk_checksum};

const IMPORTS: &str = "/api/v1/imports";
const EXPORTS: &str = "/api/v1/exports";

fn path(id: &str, action: &str) -> String {
    format!("/api/v1/transfers/{}{action}", segment(id))
}

impl Client {
    /// Creates a volume that becomes usable once its data is written and [`Client::finish_import`] is called.
    pub async fn start_import(&self, request: &ImportRequest) -> Result<Transfer, Error> {
        self.exchange(Method::POST, IMPORTS, body(request)).await
    }

    /// Dry run of [`Client::start_import`].
    pub async fn plan_import(&self, request: &ImportRequest) -> Result<Plan, Error> {
        self.exchange(Method::POST, &format!("{IMPORTS}?dry_run=true"), body(request))
            .await
    }

    /// Writes one chunk to every replica of an import.
    pub async fn write_chunk(&self, id: &str, offset: u64, data: &[u8]) -> Result<(), Error> {
        let checksum = blake3::Hash::from(chunk_checksum(data));
        let path = path(id, &format!("/data?offset={offset}&checksum={checksum}"));
        self.call_transfer(&Method::POST, &path, Some(data.to_vec()))
            .await
            .map(drop)
    }

    /// Has the nodes verify an import. Poll [`Client::renew_transfer`] until it is complete.
    pub async fn finish_import(&self, id: &str, summary: &ImportSummary) -> Result<Transfer, Error> {
        self.exchange(Method::POST, &path(id, "/finish"), body(summary))
            .await
    }

    /// Starts an export. Poll [`Client::renew_transfer`] until it is open.
    pub async fn start_export(&self, request: &ExportRequest) -> Result<Transfer, Error> {
        self.exchange(Method::POST, EXPORTS, body(request)).await
    }

    /// Dry run of [`Client::start_export`].
    pub async fn plan_export(&self, request: &ExportRequest) -> Result<Plan, Error> {
        self.exchange(Method::POST, &format!("{EXPORTS}?dry_run=true"), body(request))
            .await
    }

    /// Reads one chunk of an export, and verifies it against the checksum from the node.
    pub async fn read_chunk(&self, id: &str, offset: u64, length: usize) -> Result<Vec<u8>, Error> {
        let path = path(id, &format!("/data?offset={offset}&length={length}"));
        let mut data = self.call_transfer(&Method::GET, &path, None).await?.content;
        let checksum = data.split_off(length.min(data.len()));
        if checksum != chunk_checksum(&data) {
            let source = serde::de::Error::custom("the data does not match its checksum");
            return Err(Error::Answer { path, source });
        }
        Ok(data)
    }

    /// Keeps a transfer alive, and returns its state.
    pub async fn renew_transfer(&self, id: &str) -> Result<Transfer, Error> {
        let path = path(id, "/renew");
        self.call_transfer(&Method::POST, &path, None).await?.read(&path)
    }

    /// Ends a transfer. This deletes the volume of an incomplete import, and the temporary snapshot of an export.
    pub async fn end_transfer(&self, id: &str) -> Result<(), Error> {
        match self.call(&Method::DELETE, &path(id, ""), None).await {
            Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Begins with the controller that responded last, so that a dead one does not delay every chunk.
    async fn call_transfer(
        &self,
        method: &Method,
        path: &str,
        data: Option<Vec<u8>>,
    ) -> Result<Response, Error> {
        let first = self.last_responder.load(Ordering::Relaxed);
        self.call_from(
            first,
            method,
            path,
            data.map(|data| ("application/octet-stream", data)),
        )
        .await
    }
}
