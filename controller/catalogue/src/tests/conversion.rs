//! Tests of a catalogue whose feature version is older than the rules of this release.

use std::time::SystemTime;

use stor_raft::Application as _;

use super::*;
use crate::feature_version::OLDEST;

#[tokio::test]
async fn old_catalogue_takes_no_command_until_it_is_converted() {
    let mut c = with_volume().await;
    c.run(Action::InitCluster { id: Uuid::nil() }).await.unwrap();
    c.run(Action::RaiseFeatureVersion { to: OLDEST - 1 })
        .await
        .unwrap();
    assert!(crate::Catalogue::is_outdated(&mut c.conn).await.unwrap());
    let command = Command {
        at: Time::default(),
        principal: None,
        action: Action::CreateTenant(tenant("t")),
    };
    let error = apply(&mut c.conn, c.index + 1, &command).await.unwrap_err();
    assert!(error.to_string().contains("start it again"), "{error}");

    crate::Catalogue::convert(&mut c.conn, c.index, SystemTime::UNIX_EPOCH)
        .await
        .unwrap();
    assert!(!crate::Catalogue::is_outdated(&mut c.conn).await.unwrap());
    let events = event::events(&mut c.conn, 0, 100).await.unwrap();
    assert_eq!(events.last().unwrap().kind, "upgrade-finished");
    assert_eq!(c.run(command.action).await, Ok(Outcome::Created));

    let before = dump(&mut c.conn, nothing).await;
    crate::Catalogue::convert(&mut c.conn, c.index, SystemTime::UNIX_EPOCH)
        .await
        .unwrap();
    assert_eq!(dump(&mut c.conn, nothing).await, before);
}
