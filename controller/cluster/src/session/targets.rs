//! The targets in a node's desired state. Only a target's gateway receives its secrets.

use std::sync::LazyLock;

use sqlx::SqliteConnection;
use stor_api::objects::Secret;
use stor_catalogue::revocation;
use stor_catalogue::target::{self, Target, TargetPhase};
use stor_catalogue::volume::Volume;
use stor_proto::satellite as proto;

use crate::target_input::generate_secret;

/// The source of a secret that no initiator has. With it, an initiator keeps its session but cannot log in.
static UNKNOWN: LazyLock<Option<[u8; 32]>> = LazyLock::new(|| {
    Some(
        ring::rand::generate(&ring::rand::SystemRandom::new())
            .ok()?
            .expose(),
    )
});

/// Adds the targets of `volumes` to the engines of `desired`.
pub(super) async fn add(
    conn: &mut SqliteConnection,
    desired: &mut proto::Desired,
    node: &str,
    volumes: &[Volume],
) -> Result<(), sqlx::Error> {
    for volume in volumes {
        let Some(name) = &volume.target else { continue };
        let id = volume.row.volume.to_string();
        let mut engines = desired.engines.iter_mut();
        if target::gateway(volume).is_some_and(|(gateway, _)| gateway == node)
            && let Some(engine) = engines.find(|one| one.volume.as_ref().is_some_and(|of| of.volume_id == id))
            && !engine.stop
        {
            let mut found = target::target(conn, name).await?;
            if let (Some(target), Some(_)) = (&mut found, revocation::held_before(conn).await?) {
                target.spec.withhold_secrets();
            }
            engine.target = found.map(message);
        }
    }
    Ok(())
}

fn message(
    Target {
        spec,
        phase,
        revision,
        ..
    }: Target,
) -> proto::Target {
    proto::Target {
        revision,
        protocol: spec.protocol.word().to_owned(),
        qualified_name: spec.qualified_name(),
        address: spec.address(),
        port: spec.protocol.port().into(),
        takeover: phase == TargetPhase::Published,
        name: spec.name,
        initiators: (spec.initiators.into_iter())
            .filter_map(|(name, secret)| {
                let Secret(secret) = match secret {
                    Some(secret) if secret.is_withheld() => generate_secret(spec.protocol, (*UNKNOWN)?),
                    given => given.unwrap_or_default(),
                };
                Some(proto::Initiator { name, secret })
            })
            .collect(),
    }
}
