//! After every command, the deltas of a session must lead to the node's whole desired state.

use stor_proto::Features;
use stor_proto::delta::DesiredState;
use stor_proto::satellite::Desired;
use stor_proto::satellite::from_controller::Kind;

use super::*;
use crate::cluster::{ChangeQueue, DesiredChanges};
use crate::security::attach_tokens::Issuer;
use crate::session::desired;
use crate::session::desired_updates::{DesiredUpdates, Update};
use crate::session::notify::Cursor;

#[tokio::test]
async fn deltas_follow_the_catalogue_and_name_only_changed_volumes() {
    let new_address = Action::NodeReported(NodeReported {
        name: "s2".into(),
        info: ReportedNodeInfo {
            rejoins: false,
            data_address: Some("10.0.0.2:3371".into()),
            version: env!("CARGO_PKG_VERSION").into(),
            boot_id: "b".into(),
            transports: Vec::new(),
        },
    });
    let detach = Change::Detach {
        expect: Epoch(1),
        clean: true,
        milestone: Milestone(0),
    };
    let commands = [
        Action::Attach(attach(1, "k1", 0)),
        Action::UpgradeEngines(NewRollout {
            settings: RolloutSettings::default(),
            engines: vec![(id(1), "k1".into())],
        }),
        Action::AdvanceEngineRollout(AdvanceEngineRollout {
            expect: 10,
            step: RolloutStep::Start(vec![0]),
        }),
        Action::AbortEngineUpgrade(AbortEngineUpgrade {
            expect: None,
            reason: String::new(),
        }),
        new_address,
        Action::CreateVolume(volume(2)),
        observed("s1", 2, 0),
        create_snapshots(1, "a", &[1]),
        ready(of(1, 1), 1, view()),
        change_of(1, detach),
        back(1, 77, &[0, 1]),
        observed("s1", 1, 2),
        observed("s2", 1, 3),
        replica_removed("s1", 1, 0),
    ];
    let mut c = with_volume().await;
    let (signer, _) = stor_attach_token::Signer::generate().unwrap();
    let mut sessions = ["s1", "s2", "k1"].map(|node| {
        let updates = DesiredUpdates::new(Features::SUPPORTED, false);
        (
            (node, Issuer::new(&signer, node)),
            updates,
            ChangeQueue::default(),
            DesiredState::default(),
        )
    });
    let mut cursor = Cursor::default();
    for command in std::iter::once(None).chain(commands.map(Some)) {
        let step = format!("after {command:?}");
        if let Some(command) = command {
            let command = Command {
                at: "2026-01-01T00:00:00Z".into(),
                principal: None,
                action: command,
            };
            c.index += 1;
            stor_catalogue::apply(&mut c.conn, c.index, &command)
                .await
                .unwrap()
                .unwrap();
        }
        let mut changes = cursor.advance(&mut c.conn, || true).await.unwrap();
        for (session, updates, queue, state) in &mut sessions {
            let changes = changes.remove(session.0).unwrap_or_default();
            assert!(!changes.all, "{step}");
            let is_touched = changes.revision > 0;
            queue.add(changes);
            if !is_touched {
                continue;
            }
            if let Update::Send(message) = updates.next(&mut c.conn, *session, queue.take()).await.unwrap() {
                match *message {
                    Kind::Desired(whole) if *state == DesiredState::default() => *state = whole.into(),
                    Kind::DesiredDelta(delta) if delta.volumes.len() == 1 => state.apply(&delta).unwrap(),
                    other => panic!("{step}: {other:?}"),
                }
            }
            let whole = desired::load(&mut c.conn, session.0, session.1)
                .await
                .unwrap()
                .unwrap();
            let revision = state.node().revision;
            assert_eq!(
                *state,
                Desired {
                    revision,
                    ..whole.clone()
                }
                .into(),
                "{step}"
            );
            let mut renewal = DesiredChanges::default();
            updates.renew_tokens(&mut renewal);
            let attached = whole.engines.into_iter().filter_map(|engine| engine.volume);
            let attached = attached.map(|volume| volume.volume_id);
            assert!(renewal.volumes.into_iter().eq(attached), "{step}");
        }
    }
}

#[tokio::test]
async fn snapshot_goes_to_a_stopping_engine_only_if_a_user_can_keep_it_running() {
    use stor_catalogue::attachment::{Attach, Detach, Purpose};
    for purpose in [Purpose::User, Purpose::Maintenance] {
        let mut c = with_volume().await;
        let attach = Attach {
            purpose,
            ..attach(1, "s1", 0)
        };
        let detach = Detach {
            volume: id(1),
            expect: Epoch(1),
            force: false,
        };
        for action in [
            Action::Attach(attach),
            Action::Detach(detach),
            create_snapshots(1, "a", &[1]),
        ] {
            c.run(action).await.unwrap();
        }
        let (signer, _) = stor_attach_token::Signer::generate().unwrap();
        let state = desired::load(&mut c.conn, "s1", Issuer::new(&signer, "s1")).await;
        let engine = &state.unwrap().unwrap().engines[0];
        assert!(engine.stop);
        assert_eq!(engine.snapshot_id.is_empty(), purpose == Purpose::Maintenance);
    }
}
