//! Tests of revocations across a restore, and of the secrets in a backup.

use stor_api::objects::{GroupMapping, OidcSettings, Secret, TokenRole};

use super::*;
use crate::api_token::{DeleteApiToken, NewApiToken, Role};
use crate::recovery::NewTimeline;
use crate::remote::{ChangeRemote, StoredRemoteSpec};
use crate::target::{ChangeTarget, StoredTargetSpec};
use crate::tenant::{DeleteTenant, StoredTenantSpec};
use crate::{ca, remote, revocation, secrets, target};

fn provider(groups: &[&str]) -> Action {
    let mapping = |group: &&str| GroupMapping::new((*group).into(), TokenRole::Admin, None);
    let settings = OidcSettings {
        client_secret: Some("hidden-client".into()),
        mappings: groups.iter().map(mapping).collect(),
        ..OidcSettings::default()
    };
    Action::SetOidc {
        settings: Some(Box::new(settings)),
        expect: None,
    }
}

fn remote_for(tenants: &[&str]) -> Box<StoredRemoteSpec> {
    Box::new(StoredRemoteSpec {
        name: "r".into(),
        settings: stor_backup::Settings {
            passphrase: Some(stor_backup::Secret("hidden-passphrase".into())),
            proxy: Some("http://user:hidden-proxy@proxy".into()),
            ..Default::default()
        },
        max_bytes_per_second: None,
        tenants: tenants.iter().map(|name| (*name).to_owned()).collect(),
    })
}

fn target_for(initiators: &[(&str, &str)]) -> StoredTargetSpec {
    let entry =
        |(name, secret): &(&str, &str)| ((*name).to_owned(), Some(Secret(format!("hidden-{secret}"))));
    StoredTargetSpec {
        initiators: initiators.iter().map(entry).collect(),
        ..targets::spec(1, "")
    }
}

/// A catalogue with each kind of access.
async fn granted() -> Catalogue {
    let mut c = with_volume().await;
    c.init(Uuid::from_u128(1)).await;
    for name in ["gone", "ungranted", "kept"] {
        let spec = StoredTenantSpec {
            name: name.into(),
            pools: Vec::new(),
            max_bytes: None,
            max_volumes: None,
            max_snapshots: None,
            total: volume::RateLimits::default(),
        };
        c.run(Action::CreateTenant(spec)).await.unwrap();
    }
    for (name, tenant) in [
        ("leaver", None),
        ("stayer", None),
        ("of-gone", Some("gone".to_owned())),
    ] {
        let token = NewApiToken {
            name: name.into(),
            id: name.into(),
            secret: name.into(),
            role: if tenant.is_some() {
                Role::Tenant
            } else {
                Role::Admin
            },
            expires: None,
            ca_fingerprint: None,
            tenant,
            networks: Vec::new(),
        };
        c.run(Action::AddApiToken(token)).await.unwrap();
    }
    for action in [
        provider(&["left", "stays"]),
        Action::CreateRemote(remote_for(&["gone", "ungranted", "kept"])),
        Action::CreateTarget(target_for(&[("removed", "a"), ("rotated", "b"), ("kept", "c")])),
    ] {
        c.run(action).await.unwrap();
    }
    c
}

async fn grant_remote(c: &mut Catalogue, tenants: &[&str]) {
    let expect = remote::remote(&mut c.conn, "r").await.unwrap().unwrap().revision;
    c.run(Action::ChangeRemote(ChangeRemote {
        spec: remote_for(tenants),
        expect,
    }))
    .await
    .unwrap();
}

async fn grants(c: &mut Catalogue) -> Vec<String> {
    let all = revocation::grants(&mut c.conn).await.unwrap();
    let mut all: Vec<_> = all.values().map(|grant| format!("{grant:?}")).collect();
    all.sort();
    all
}

#[tokio::test]
async fn a_restored_catalogue_repeats_each_kind_of_revocation() {
    let (mut lost, mut restored) = (granted().await, granted().await);
    let expect = target::target(&mut lost.conn, "t1")
        .await
        .unwrap()
        .unwrap()
        .revision;
    for action in [
        Action::DeleteApiToken(DeleteApiToken {
            name: "leaver".into(),
            expect: None,
        }),
        Action::DeleteTenant(DeleteTenant {
            name: "gone".into(),
            expect: None,
        }),
        provider(&["stays"]),
        Action::ChangeTarget(ChangeTarget {
            spec: target_for(&[("rotated", "new"), ("kept", "c")]),
            expect,
        }),
    ] {
        lost.run(action).await.unwrap();
    }
    grant_remote(&mut lost, &[]).await;
    grant_remote(&mut lost, &["kept"]).await;
    let known = ca::revoked(&mut lost.conn).await.unwrap();
    let report = || Action::RecoverRevokedKeys {
        keys: known.keys().map(|key| key.0).collect(),
    };

    let timeline = NewTimeline {
        id: Uuid::from_u128(7),
        backup_index: 9,
        backup_at: String::new(),
        ca_certificate: String::new(),
        holds_requests: true,
        holds_access: true,
        first_number: None,
    };
    restored.run(Action::BeginTimeline(timeline)).await.unwrap();
    assert_eq!(restored.run(report()).await, Ok(Outcome::Changed));
    // No backup has the new secret.
    let mut expected = grants(&mut lost).await;
    expected.retain(|one| !(one.starts_with("InitiatorSecret") && one.contains("rotated")));
    assert_eq!(grants(&mut restored).await, expected);
    assert_eq!(ca::revoked(&mut restored.conn).await.unwrap(), known);

    // Nodes go on reporting a revocation that an administrator has undone.
    grant_remote(&mut restored, &["kept", "ungranted"]).await;
    assert_eq!(restored.run(report()).await, Ok(Outcome::Unchanged));
    assert!(
        revocation::held_before(&mut restored.conn)
            .await
            .unwrap()
            .is_some()
    );
    assert_eq!(restored.run(Action::ResumeAccess).await, Ok(Outcome::Changed));
    assert_eq!(revocation::held_before(&mut restored.conn).await.unwrap(), None);
}

#[tokio::test]
async fn withheld_secrets_are_in_no_row_and_come_back() {
    let mut c = granted().await;
    let rows = async |c: &mut Catalogue| {
        let all = "SELECT spec FROM remotes UNION ALL SELECT target FROM targets UNION ALL SELECT settings FROM oidc";
        sqlx::query_scalar::<_, String>(all)
            .fetch_all(&mut c.conn)
            .await
            .unwrap()
            .concat()
    };
    let before = rows(&mut c).await;
    let withheld = secrets::withhold(&mut c.conn).await.unwrap();
    assert_eq!(withheld.losses.len(), 3);
    assert!(before.matches("hidden").count() == 6 && !rows(&mut c).await.contains("hidden"));
    assert!(
        target::target(&mut c.conn, "t1")
            .await
            .unwrap()
            .unwrap()
            .spec
            .authenticates()
    );
    secrets::put_back(&mut c.conn, Some(withheld)).await.unwrap();
    assert_eq!(rows(&mut c).await, before);

    // Without them, a remote is completed by creating it again, and keeps its grants.
    secrets::withhold(&mut c.conn).await.unwrap();
    assert_eq!(
        c.run(Action::CreateRemote(remote_for(&[]))).await,
        Ok(Outcome::Changed)
    );
    let completed = remote::remote(&mut c.conn, "r").await.unwrap().unwrap();
    assert_eq!(completed.spec, *remote_for(&["gone", "ungranted", "kept"]));
}
