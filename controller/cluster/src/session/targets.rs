//! The targets in a node's desired state. Only a target's gateway receives its secrets.

use sqlx::SqliteConnection;
use stor_catalogue::target::{self, Target, TargetPhase};
use stor_catalogue::volume::Volume;
use stor_proto::satellite as proto;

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
            engine.target = target::target(conn, name).await?.map(message);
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
            .map(|(name, secret)| proto::Initiator {
                name,
                secret: secret.unwrap_or_default().0,
            })
            .collect(),
    }
}
