//! Tests of annotations: compare-and-set, ownership, size limits, and deletion with their objects.

use super::fixture::{assert_totals_are_exact, back, create_snapshots, of, with_snapshot};
use super::*;
use crate::annotation::AnnotationKind::{self, Class, Cluster, Node, Pool, Snapshot, Volume};
use crate::annotation::{Annotation, AnnotationWrite, DeleteAnnotation};
use crate::class::DeleteClass;
use crate::command::By;
use crate::node::DeleteNode;
use crate::snapshot::DeleteSnapshot;
use crate::tenant::DeleteTenant;
use crate::volume::{DeleteVolume, ForcedDelete};

fn write(kind: AnnotationKind, name: &str, value: &str, expect: u64) -> AnnotationWrite {
    AnnotationWrite {
        kind,
        name: name.into(),
        value: format!(r#"{{"a":"{value}"}}"#),
        keep: false,
        expect,
    }
}

fn set(kind: AnnotationKind, name: &str, value: &str, expect: u64) -> Action {
    Action::SetAnnotation(write(kind, name, value, expect))
}

fn set_kept(kind: AnnotationKind, name: &str) -> Action {
    Action::SetAnnotation(AnnotationWrite {
        keep: true,
        ..write(kind, name, "kept", 0)
    })
}

fn delete(kind: AnnotationKind, name: &str) -> Action {
    let (name, expect) = (name.into(), None);
    Action::DeleteAnnotation(DeleteAnnotation { kind, name, expect })
}

/// Applies a command of a client. Unlike `Catalogue::run`, it does not dump the database.
async fn run_as(c: &mut Catalogue, tenant: Option<&str>, action: Action) -> Reply {
    c.index += 1;
    let principal = Some(By {
        actor: "client".into(),
        origin: String::new(),
        request: String::new(),
        tenant: tenant.map(str::to_owned),
    });
    let command = Command {
        at: c.index.to_string().as_str().into(),
        principal,
        action,
    };
    let reply = apply(&mut c.conn, c.index, &command).await.unwrap();
    assert_totals_are_exact(&mut c.conn).await;
    reply
}

async fn get(c: &mut Catalogue, kind: AnnotationKind, name: &str) -> Option<Annotation> {
    annotation::annotation(&mut c.conn, kind, name, None)
        .await
        .unwrap()
}

/// Returns the names that `tenant` can list, and checks that it can get exactly these.
async fn visible(c: &mut Catalogue, tenant: &str) -> Vec<String> {
    let mut names = Vec::new();
    for kind in [Volume, Snapshot, Class, Node, Pool, Cluster] {
        let (all, _) = annotation::page(&mut c.conn, kind, None, ("", 9)).await.unwrap();
        let (own, _) = annotation::page(&mut c.conn, kind, Some(tenant), ("", 9))
            .await
            .unwrap();
        for one in all {
            let found = annotation::annotation(&mut c.conn, kind, &one.name, Some(tenant));
            assert_eq!(found.await.unwrap().is_some(), own.contains(&one), "{one:?}");
        }
        names.extend(own.iter().map(|one| kind.object(&one.name).name));
    }
    names
}

async fn with_tenants() -> Catalogue {
    let mut c = cluster().await;
    for name in ["a", "b"] {
        run_as(&mut c, None, Action::CreateTenant(tenant(name)))
            .await
            .unwrap();
    }
    c
}

async fn create_volume(c: &mut Catalogue, n: u128, tenant: Option<&str>) {
    let mut new = volume(n);
    new.spec.tenant = tenant.map(str::to_owned);
    run_as(c, None, Action::CreateVolume(new)).await.unwrap();
}

#[tokio::test]
async fn annotation_write_is_a_compare_and_set() {
    let mut c = Catalogue::new().await;
    let is_conflict = |reply| matches!(reply, Err(Rejected::Revision { .. }));
    assert!(is_conflict(c.run(set(Volume, "v1", "x", 5)).await));
    assert_eq!(c.run(set(Volume, "v1", "x", 0)).await, Ok(Outcome::Created));
    let first = get(&mut c, Volume, "v1").await.unwrap();
    assert_eq!(c.run(set(Volume, "v1", "x", 0)).await, Ok(Outcome::Unchanged));
    assert!(is_conflict(c.run(set(Volume, "v1", "y", 0)).await));
    let change = set(Volume, "v1", "private", first.revision);
    assert_eq!(run_as(&mut c, None, change).await, Ok(Outcome::Changed));
    let second = get(&mut c, Volume, "v1").await.unwrap();
    assert_eq!((second.revision, second.created), (c.index, first.created));
    let log = audit::audit(&mut c.conn, log_filter::LogFilter::default(), false, 0, 9)
        .await
        .unwrap();
    assert_eq!(log[0].change, "set-annotation volume/v1");
    assert!(!format!("{log:?}").contains("private"));
    assert!(is_conflict(c.run(set(Volume, "v1", "z", first.revision)).await));
    assert_eq!(c.run(delete(Volume, "v1")).await, Ok(Outcome::Changed));
    std::assert_matches!(c.run(delete(Volume, "v1")).await, Err(Rejected::NotFound { .. }));
}

#[tokio::test]
async fn annotation_belongs_to_the_owner_of_the_volume() {
    let mut c = with_tenants().await;
    let (a, b) = (Some("a"), Some("b"));
    let is_taken = |reply| matches!(reply, Err(Rejected::Exists { .. }));
    for name in ["v1", "v2"] {
        run_as(&mut c, a, set(Volume, name, "x", 0)).await.unwrap();
    }
    // Not even an equal value reveals anything.
    assert!(is_taken(run_as(&mut c, b, set(Volume, "v1", "x", 0)).await));
    std::assert_matches!(
        run_as(&mut c, b, delete(Volume, "v1")).await,
        Err(Rejected::NotFound { .. })
    );
    let revision = get(&mut c, Volume, "v1").await.unwrap().revision;
    run_as(&mut c, None, set(Volume, "v1", "y", revision))
        .await
        .unwrap();
    assert_eq!(visible(&mut c, "a").await, ["volume/v1", "volume/v2"]);

    create_volume(&mut c, 1, b).await;
    create_volume(&mut c, 2, None).await;
    for action in [
        set(Volume, "v1", "y", 0),
        set(Snapshot, "v1@s", "", 0),
        set(Volume, "v2", "x", 0),
    ] {
        assert!(is_taken(run_as(&mut c, a, action).await));
    }
    let guessed = run_as(&mut c, b, set(Volume, "v1", "y", 999)).await;
    std::assert_matches!(guessed, Err(Rejected::Revision { current: 0, .. }));
    assert_eq!(
        run_as(&mut c, b, set(Volume, "v1", "y", 0)).await,
        Ok(Outcome::Created)
    );
    assert_eq!(
        run_as(&mut c, None, set(Volume, "v2", "z", 0)).await,
        Ok(Outcome::Created)
    );
    run_as(&mut c, None, set(Snapshot, "v1@s", "", 0)).await.unwrap();
    assert_eq!(visible(&mut c, "a").await, [""; 0]);
    assert_eq!(visible(&mut c, "b").await, ["volume/v1", "snapshot/v1@s"]);
}

#[tokio::test]
async fn annotation_and_volume_of_different_owners_are_not_joined() {
    let mut c = with_tenants().await;
    run_as(&mut c, None, set(Volume, "v1", "x", 0)).await.unwrap();
    let mut new = volume(1);
    new.spec.tenant = Some("a".to_owned());
    let reply = run_as(&mut c, Some("a"), Action::CreateVolume(new)).await;
    assert!(matches!(reply, Err(Rejected::Exists { .. })), "{reply:?}");

    run_as(&mut c, Some("a"), set(Volume, "v2", "x", 0))
        .await
        .unwrap();
    create_volume(&mut c, 2, None).await;
    assert_eq!(get(&mut c, Volume, "v2").await, None);
}

#[tokio::test]
async fn annotation_of_a_shared_object_is_read_only_for_tenants() {
    let mut c = with_tenants().await;
    c.conn
        .execute("UPDATE nodes SET tenant = 'a' WHERE name = 'k1'")
        .await
        .unwrap();
    for (kind, name) in [
        (Class, "c"),
        (Node, "k1"),
        (Node, "s1"),
        (Pool, "sp01@s1"),
        (Cluster, "x"),
    ] {
        std::assert_matches!(
            run_as(&mut c, Some("a"), set(kind, name, "", 0)).await,
            Err(Rejected::Exists { .. })
        );
        run_as(&mut c, None, set(kind, name, "", 0)).await.unwrap();
        std::assert_matches!(
            run_as(&mut c, Some("a"), delete(kind, name)).await,
            Err(Rejected::NotFound { .. })
        );
    }
    assert_eq!(visible(&mut c, "a").await, ["class/c", "node/k1", "pool/sp01@s1"]);
    assert_eq!(visible(&mut c, "b").await, ["class/c", "pool/sp01@s1"]);
}

#[tokio::test]
async fn annotation_size_limits_a_tenant_and_a_page() {
    let mut c = with_tenants().await;
    let a = Some("a");
    // Four of these fill the limit exactly.
    let large = "x".repeat((4 << 20) - 512 - r#"{"a":""}"#.len());
    let fill = "INSERT INTO annotations VALUES ('volume', ?, 'a', 0, '', 1, 4 << 20, '{}')";
    for name in ["v1", "v2", "v3"] {
        sqlx::query(fill).bind(name).execute(&mut c.conn).await.unwrap();
    }
    let larger = run_as(&mut c, a, set(Volume, "v4", &format!("{large}x"), 0)).await;
    std::assert_matches!(larger, Err(Rejected::Quota { .. }));
    run_as(&mut c, a, set(Volume, "v4", &large, 0)).await.unwrap();
    let full = run_as(&mut c, a, set(Volume, "v5", "", 0)).await;
    std::assert_matches!(full, Err(Rejected::Quota { .. }));
    run_as(&mut c, Some("b"), set(Volume, "v6", "", 0)).await.unwrap();
    run_as(&mut c, a, set(Volume, "v1", "small", 1)).await.unwrap();
    run_as(&mut c, a, set(Volume, "v5", "", 0)).await.unwrap();
    for (from, expected) in [
        (("", 9), (2, true)),
        (("", 1), (1, true)),
        (("v4", 1), (1, false)),
    ] {
        let (rows, has_more) = annotation::page(&mut c.conn, Volume, a, from).await.unwrap();
        assert_eq!((rows.len(), has_more), expected, "{from:?}");
    }
}

#[tokio::test]
async fn annotation_is_deleted_with_its_object_unless_it_is_kept() {
    let mut c = with_tenants().await;
    create_volume(&mut c, 1, None).await;
    create_volume(&mut c, 2, None).await;
    let class = "INSERT INTO classes (name, replicas, tags, revision) VALUES ('c', 1, '[]', 1)";
    c.conn.execute(class).await.unwrap();
    let names = [(Volume, "v1"), (Class, "c"), (Node, "s1"), (Pool, "sp01@s1")];
    for (kind, name) in names {
        run_as(&mut c, None, set(kind, name, "", 0)).await.unwrap();
    }
    run_as(&mut c, None, set_kept(Volume, "v2")).await.unwrap();
    run_as(&mut c, Some("a"), set_kept(Volume, "v3")).await.unwrap();
    let (expect, allocated) = (Epoch(0), Vec::new());
    let force = Some(ForcedDelete { expect, allocated });
    let delete_volume = |name: &str| {
        Action::DeleteVolume(DeleteVolume {
            name: name.into(),
            expect: None,
            absent: false,
            force: force.clone(),
        })
    };
    let expect = None;
    for action in [
        delete_volume("v1"),
        delete_volume("v2"),
        Action::DeleteClass(DeleteClass {
            name: "c".into(),
            expect,
        }),
        Action::DeleteNode(DeleteNode {
            name: "s1".into(),
            expect,
            force: true,
        }),
        Action::DeleteTenant(DeleteTenant {
            name: "a".into(),
            expect,
        }),
    ] {
        run_as(&mut c, None, action).await.unwrap();
    }
    let left = sqlx::query_scalar::<_, String>("SELECT name FROM annotations");
    assert_eq!(left.fetch_all(&mut c.conn).await.unwrap(), ["v2"]);
}

#[tokio::test]
async fn annotation_survives_a_rollback() {
    let mut c = with_snapshot().await;
    for action in [
        set(Volume, "v1", "", 0),
        set(Snapshot, "v1@a", "", 0),
        back(1, 7, &[0, 1]),
    ] {
        run_as(&mut c, None, action).await.unwrap();
    }
    assert!(get(&mut c, Volume, "v1").await.is_some());
    assert!(get(&mut c, Snapshot, "v1@a").await.is_some());
}

#[tokio::test]
async fn annotation_stays_until_the_last_snapshot_of_its_name_is_gone() {
    let mut c = with_snapshot().await;
    let delete = |group| {
        Action::DeleteSnapshot(DeleteSnapshot {
            snapshot: of(group, 1),
            expect: None,
        })
    };
    for action in [
        delete(1),
        create_snapshots(2, "a", &[1]),
        set(Snapshot, "v1@a", "", 0),
    ] {
        run_as(&mut c, None, action).await.unwrap();
    }
    for (group, stays) in [(1, true), (2, false)] {
        let removal = sqlx::query("DELETE FROM snapshots WHERE id = ?").bind(of(group, 1).to_string());
        assert_eq!(removal.execute(&mut c.conn).await.unwrap().rows_affected(), 1);
        assert_eq!(get(&mut c, Snapshot, "v1@a").await.is_some(), stays);
    }
}
