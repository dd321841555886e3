//! Tests of the commands and guards of block targets.

use stor_api::objects::{Secret, TargetProtocol};

use super::fixture::{back, with_snapshot};
use super::*;
use crate::attachment::{Attach, Detach, Purpose};
use crate::node::DeleteNode;
use crate::recovery::{AdoptedOwner, Adoption};
use crate::replica::AcceptRollback;
use crate::target::{AdvanceTarget, ChangeTarget, DeleteTarget, MoveTarget, StoredTargetSpec, TargetStep};
use crate::volume::{DeferVolumeDeletion, DeleteVolume, DeleteVolumeAndSnapshots};

pub(super) fn spec(n: u8, secret: &str) -> StoredTargetSpec {
    StoredTargetSpec {
        name: format!("t{n}"),
        volume: id(n.into()),
        protocol: TargetProtocol::NvmeTcp,
        ip: [192, 0, 2, n].into(),
        prefix: 24,
        initiators: [("nqn.host".into(), Some(Secret(secret.into())))].into(),
        nodes: vec!["k1".into(), "s1".into()],
    }
}

fn step(epoch: u64, step: TargetStep) -> Action {
    Action::AdvanceTarget(AdvanceTarget {
        volume: id(1),
        expect: Epoch(epoch),
        step,
    })
}

fn start(epoch: u64, node: &str) -> Action {
    step(
        epoch,
        TargetStep::Attach {
            node: node.into(),
            transport: "nbd".into(),
            reason: String::new(),
        },
    )
}

fn delete(force: bool) -> Action {
    Action::DeleteTarget(DeleteTarget {
        name: "t1".into(),
        expect: None,
        force,
    })
}

async fn refused(c: &mut Catalogue, action: Action, words: &str) {
    let message = c.run(action).await.unwrap_err().to_string();
    assert!(message.contains(words), "{message}");
}

async fn served() -> Catalogue {
    let mut c = with_volume().await;
    for action in [
        Action::CreateTarget(spec(1, "a")),
        start(0, "k1"),
        step(1, TargetStep::Publish),
    ] {
        c.run(action).await.unwrap();
    }
    c
}

#[test]
fn qualified_name_is_stable_and_debug_output_has_no_secret() {
    assert_eq!(spec(1, "").qualified_name(), "nqn.2026-01.dev.stor:t1.00000001");
    assert!(!format!("{:?}", Action::CreateTarget(spec(1, "hunter2"))).contains("hunter2"));
}

#[tokio::test]
async fn exported_volume_is_reserved_with_and_without_a_gateway() {
    let mut c = with_snapshot().await;
    c.run(Action::CreateTarget(spec(1, "a"))).await.unwrap();
    for (epoch, next) in [(1, "s1"), (2, "k1")] {
        let (name, expect) = (|| "v1".to_owned(), None);
        let revision = c.volume("v1").await.row.revision;
        for action in [
            Action::Attach(attach(1, "s1", epoch)),
            Action::Attach(Attach {
                force: true,
                ..attach(1, "s2", epoch)
            }),
            Action::Attach(Attach {
                shared: true,
                ..attach(1, "s2", epoch)
            }),
            Action::WithdrawDetach(attach(1, "s1", epoch)),
            Action::DeleteVolume(DeleteVolume {
                name: name(),
                expect,
                absent: true,
                force: None,
            }),
            Action::DeleteVolumeAndSnapshots(DeleteVolumeAndSnapshots {
                name: name(),
                expect,
                absent: false,
                force: None,
            }),
            Action::DeferVolumeDeletion(DeferVolumeDeletion { name: name(), expect }),
            Action::AcceptRollback(AcceptRollback {
                volume: id(1),
                expect: revision,
                replica: ReplicaId(0),
            }),
            back(epoch, 7, &[0, 1]),
            Action::CreateTarget(StoredTargetSpec {
                volume: id(1),
                ..spec(2, "a")
            }),
            Action::DeleteNode(DeleteNode {
                name: "k1".into(),
                expect,
                force: true,
            }),
        ] {
            refused(&mut c, action, "target t1").await;
        }
        c.run(start(epoch, next)).await.unwrap();
    }
    for force in [false, true] {
        refused(
            &mut c,
            Action::Detach(Detach {
                volume: id(1),
                expect: Epoch(3),
                force,
            }),
            "target t1",
        )
        .await;
    }
    c.run(delete(true)).await.unwrap();
    assert!(c.volume("v1").await.fenced.contains_key("k1"));
    c.run(Action::Attach(attach(1, "s2", 3))).await.unwrap();
    refused(&mut c, Action::CreateTarget(spec(1, "a")), "attached on node s2").await;
}

#[tokio::test]
async fn late_or_repeated_steps_change_nothing() {
    let mut c = served().await;
    assert_eq!(
        c.run(Action::CreateTarget(spec(1, "a"))).await,
        Ok(Outcome::Unchanged)
    );
    refused(&mut c, Action::CreateTarget(spec(1, "b")), "other settings").await;
    refused(&mut c, start(0, "s1"), "expected").await;
    refused(&mut c, start(1, "s2"), "does not list").await;
    refused(&mut c, step(1, TargetStep::Remove), "has changed").await;
    refused(
        &mut c,
        step(
            1,
            TargetStep::Cancel {
                reason: String::new(),
            },
        ),
        "has changed",
    )
    .await;
    let to = |node: &str| {
        Action::MoveTarget(MoveTarget {
            name: "t1".into(),
            to: node.into(),
        })
    };
    assert_eq!(c.run(to("k1")).await, Ok(Outcome::Unchanged));
    for action in [to("s1"), delete(false)] {
        assert_eq!(c.run(action.clone()).await, Ok(Outcome::Changed));
        assert_eq!(c.run(action).await, Ok(Outcome::Unchanged));
    }
    refused(&mut c, start(1, "s1"), "has changed").await;
    c.run(step(1, TargetStep::Remove)).await.unwrap();
    let volume = c.volume("v1").await;
    assert_eq!((volume.target, volume.row.owner), (None, None));
}

#[tokio::test]
async fn targets_share_the_secret_of_an_nvme_host_but_no_address() {
    let mut c = served().await;
    for action in [
        Action::CreateVolume(volume(2)),
        observed("s1", 2, 0),
        observed("s2", 2, 1),
    ] {
        c.run(action).await.unwrap();
    }
    let same_address = StoredTargetSpec {
        ip: spec(1, "").ip,
        prefix: 25,
        ..spec(2, "a")
    };
    refused(&mut c, Action::CreateTarget(same_address), "in use by target t1").await;
    refused(&mut c, Action::CreateTarget(spec(2, "b")), "same secret").await;
    c.run(Action::CreateTarget(spec(2, "a"))).await.unwrap();
    let rotation = ChangeTarget {
        spec: spec(2, "b"),
        expect: c.index,
    };
    c.run(Action::ChangeTarget(rotation)).await.unwrap();
    assert_eq!(target::targets(&mut c.conn).await.unwrap()[0].spec, spec(1, "b"));
    assert_eq!(c.desired("k1").await, c.index);
}

#[tokio::test]
async fn encrypted_volume_needs_listed_nodes_of_its_tenant() {
    let mut c = cluster().await;
    let mut new = volume(1);
    (new.format.wrapped_key, new.spec.tenant) = (Some("key".into()), Some("a".into()));
    for action in [
        Action::CreateTenant(tenant("a")),
        Action::CreateVolume(new),
        observed("s1", 1, 0),
        observed("s2", 1, 1),
    ] {
        c.run(action).await.unwrap();
    }
    let on = |nodes: Vec<String>| {
        Action::CreateTarget(StoredTargetSpec {
            nodes,
            ..spec(1, "a")
        })
    };
    refused(&mut c, on(Vec::new()), "--node").await;
    refused(&mut c, on(vec!["k1".into()]), "own nodes").await;
    c.conn
        .execute("UPDATE nodes SET tenant = 'a' WHERE name = 'k1'")
        .await
        .unwrap();
    c.run(on(vec!["k1".into()])).await.unwrap();
}

#[tokio::test]
async fn adoption_keeps_a_target_only_if_a_node_serves_it() {
    for is_gateway in [false, true] {
        let mut c = served().await;
        let planned = lock_for_adoption(&mut c).await;
        refused(&mut c, start(1, "s1"), "older").await;
        refused(&mut c, delete(false), "older").await;
        let adoption = Adoption {
            owner: Some(AdoptedOwner {
                node: "s1".into(),
                transport: "nbd".into(),
                is_gateway,
                read_only: false,
                purpose: Purpose::User,
                attachment: None,
            }),
            ..planned
        };
        c.run(Action::AdoptVolume(adoption)).await.unwrap();
        assert_eq!(c.volume("v1").await.target.is_some(), is_gateway);
    }
}
