//! The data of imports and exports. See [`crate::transfer`].

use std::sync::atomic::Ordering;

use reqwest::Method;

use super::{Client, Error, Response};
use crate::calls::segment;
use crate::transfer::{Transfer, chunk_checksum};

fn path(id: &str, action: &str) -> String {
    format!("/api/v1/transfers/{}{action}", segment(id))
}

impl Client {
    /// Writes one chunk to every replica of an import.
    pub async fn write_chunk(&self, id: &str, offset: u64, data: &[u8]) -> Result<(), Error> {
        let checksum = blake3::Hash::from(chunk_checksum(data));
        let path = path(id, &format!("/data?offset={offset}&checksum={checksum}"));
        self.call_transfer(&Method::POST, &path, Some(data.to_vec()))
            .await
            .map(drop)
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
            &[],
        )
        .await
    }
}
