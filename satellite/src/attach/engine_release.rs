//! The check of the running engines' releases, with which a satellite starts.
//!
//! It changes no engine, device or file, so the satellite that started a refused engine can be started again. An engine
//! that does not answer passes, because one hung volume must not keep the node down. Its volume's task refuses it if it
//! answers later.

use std::io;

use stor_host::release::{self, TooOld};
use stor_replication::ids::VolumeId;
use stor_satellite_control::engine_control::FromEngine;
use thiserror::Error;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::build_id;
use super::engine_change::record::Record;
use super::engine_link::{HELLO_TIMEOUT, Link, LinkEventKind};
use super::process::{self, ProcessId};
use crate::desired::Store;
use crate::state_dir::Paths;

/// Why a satellite cannot adopt the running engines.
#[derive(Debug, Error)]
pub enum AdoptError {
    /// The process list in `/proc` cannot be read.
    #[error("cannot list the running engines: {0}; is /proc mounted?")]
    Processes(#[source] io::Error),
    /// An engine is older than the previous release.
    #[error("{0}. Nothing was changed: to detach the volume, start the satellite that ran before")]
    TooOld(TooOld),
}

/// Fails if an engine of the state directory is older than the previous release. Cancel-safe.
pub async fn check(paths: &Paths) -> Result<(), AdoptError> {
    let own_build = build_id::of_process(std::process::id().cast_signed()).ok();
    let mut versions = JoinSet::new();
    for (volume, engine) in process::running(paths).map_err(AdoptError::Processes)? {
        let build = build_id::of_process(engine.pid()).ok();
        if build.is_none() || build != own_build {
            let paths = paths.clone();
            versions.spawn(async move { Some((volume, version(&paths, volume, engine, build).await?)) });
        }
    }
    let versions = versions.join_all().await.into_iter().flatten();
    let Some((volume, version)) = versions
        .filter(|(_, version)| !release::is_supported(version))
        .min()
    else {
        return Ok(());
    };
    let desired = Store::peek(&paths.desired()).unwrap_or_default();
    let name = (desired.engines.get(&volume))
        .map_or_else(|| volume.to_string(), |engine| engine.volume.name.clone());
    Err(AdoptError::TooOld(TooOld::new(
        format!("the engine of volume {name}"),
        &version,
    )))
}

/// Returns `None` if the engine exits or does not answer.
async fn version(
    paths: &Paths,
    volume: VolumeId,
    engine: ProcessId,
    build: Option<String>,
) -> Option<String> {
    // An engine that is handing over sends its clients only on the first connection, so that must not be this one.
    // The record of the change has the version from its hello.
    let recorded = Record::load(paths, volume).previous;
    if let Some(recorded) = recorded.filter(|recorded| Some(&recorded.id) == build.as_ref()) {
        return Some(recorded.version);
    }
    let (sender, mut events) = mpsc::channel(1);
    let _link = Link::start(0, paths.control_socket(volume), sender);
    let hello = async {
        loop {
            if let LinkEventKind::Message(message, _) = events.recv().await?.kind
                && let FromEngine::Hello { version, .. } = *message
            {
                return Some(version);
            }
        }
    };
    tokio::select! {
        version = hello => version,
        _ = engine.wait_for_exit(None) => None,
        () = tokio::time::sleep(HELLO_TIMEOUT) => None,
    }
}
