//! Which states of a volume refuse each command, and in which order. The audit log stores the first refusal, so a log
//! replays to other rows if the order changes.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use serde_json::json;
use stor_api::objects::TargetProtocol;
use stor_backup::lineage::Marker;

use super::fixture::{back, create_snapshots, with_snapshot};
use super::*;
use crate::attachment::{Attach, Purpose};
use crate::backup::InPlace;
use crate::mirror::{AdvanceMirrors, Mirror, MirrorStep, Switch, SwitchMirrors, SwitchedVolume};
use crate::scrub::StartScrub;
use crate::snapshot::RollBack;
use crate::target::StoredTargetSpec;

/// Each state, words of its refusal, and the statements that bring it about.
#[rustfmt::skip]
const STATES: [(&str, &str, &str); 10] = [
    ("unverified", "may be older", "UPDATE volumes SET doubt = 1"),
    ("creating", "is still being created", "UPDATE volumes SET phase = 'creating'"),
    ("deleting", "is being deleted", "UPDATE volumes SET phase = 'deleting'"),
    ("deferred", "is marked for deletion", "UPDATE volumes SET retired = 1"),
    ("protected", "is protected", "UPDATE volumes SET protected = 1"),
    ("exported", "is exported", "INSERT INTO targets SELECT 't1', id, json_object('spec', json_object('name', 't1', \
        'volume', id, 'protocol', 'iscsi', 'ip', '192.0.2.1', 'prefix', 24, 'initiators', json_object(), \
        'nodes', json_array()), 'phase', 'published', 'created', '', 'revision', 1) FROM volumes"),
    ("standby", "is a standby", "UPDATE mirrors SET standby = 1"),
    ("partly-restored", "is partly restored", "UPDATE volumes SET restore = json_object('has_written', json('true'))"),
    ("restoring", "is being restored", "UPDATE volumes SET restore = json_object('has_written', json('true'), 'job', id)"),
    ("attached", "it is attached", "UPDATE volumes SET owner = 'k1'; \
        INSERT INTO attachments SELECT id, 'socket', 0, 'user', 0, 0, 0 FROM volumes"),
];

/// A command for volume v1 from its stored form.
fn stored(action: &str, mut fields: serde_json::Value) -> Action {
    fields["action"] = action.into();
    for (field, default) in [("name", json!("v1")), ("volume", json!(id(1)))] {
        fields.as_object_mut().unwrap().entry(field).or_insert(default);
    }
    serde_json::from_value(fields).unwrap()
}

fn in_place() -> Box<InPlace> {
    Box::new(InPlace {
        id: Uuid::nil(),
        remote: "r".into(),
        volume: id(1),
        record: stor_backup::Record::default(),
        base: None,
        pools: Vec::new(),
    })
}

#[rustfmt::skip]
fn commands(revision: u64) -> Vec<(&'static str, Action)> {
    let target = StoredTargetSpec {
        name: "t2".into(),
        volume: id(1),
        protocol: TargetProtocol::Iscsi,
        ip: [192, 0, 2, 2].into(),
        prefix: 24,
        initiators: BTreeMap::new(),
        nodes: Vec::new(),
    };
    let gateway = json!({"step": "attach", "node": "s1", "transport": "nbd", "reason": ""});
    let maintenance = Attach { purpose: Purpose::Maintenance, ..attach(1, "s1", 1) };
    let placement = json!({"node": "k1", "pool": "sp01", "pool_revision": 0, "promise_limit": 0});
    let count = json!({"replicas": 1, "min_in_sync": 1, "explicit": false});
    let Action::RollBack(first_rollback) = back(1, 9, &[0]) else { panic!() };
    vec![
        ("create again", Action::CreateVolume(volume(1))),
        ("attach", Action::Attach(attach(1, "s1", 1))),
        ("attach for maintenance", Action::Attach(maintenance)),
        ("attach for a target", stored("advance-target", json!({"expect": 1, "step": gateway}))),
        ("detach", stored("detach", json!({"expect": 1, "force": false}))),
        ("withdraw a detach", Action::WithdrawDetach(attach(1, "k1", 1))),
        ("export", Action::CreateTarget(target)),
        ("set checksums", stored("set-checksums", json!({"enabled": true}))),
        ("set the class", stored("reclass-volume", json!({"class": "c"}))),
        ("set the minimum", stored("set-least-in-sync", json!({"least": 2}))),
        ("set the replica count", stored("set-replica-count", json!({"count": count}))),
        ("add a replica", stored("place-replica", json!({"placement": placement}))),
        ("remove a replica", stored("leave-replica", json!({"replica": 1}))),
        ("resize", stored("resize-volume", json!({"size": 11 * GIB, "pools": []}))),
        ("cancel a resize", stored("cancel-resize", json!({}))),
        ("scrub", Action::StartScrub(StartScrub::automatic("v1", 1))),
        ("snapshot", create_snapshots(2, "b", &[1])),
        ("roll back", Action::RollBack(first_rollback.clone())),
        ("roll back without undo", Action::RollBack(RollBack { keep_previous: false, ..first_rollback })),
        ("accept a rollback", stored("accept-rollback", json!({"expect": revision, "replica": 0}))),
        ("accept a stale replica", stored("accept-rollback", json!({"expect": revision, "replica": 7}))),
        ("restore in place", Action::RestoreInPlace(in_place())),
        ("delete", stored("delete-volume", json!({}))),
        ("delete if absent", stored("delete-volume", json!({"gone": true}))),
        ("delete by force", stored("delete-volume", json!({"force": {"expect": 1, "allocated": []}}))),
        ("delete with snapshots", stored("delete-volume-and-snapshots", json!({"absent": false}))),
        ("delete later", stored("retire-volume", json!({}))),
        ("move to the trash", stored("trash-volume", json!({"keep_seconds": 1, "snapshots": "delete"}))),
        ("undelete", stored("undelete-volume", json!({"from": "v1", "to": "v2"}))),
        ("rename", stored("rename-volume", json!({"from": "v1", "to": "v2"}))),
    ]
}

/// The commands of mirrors, each with the mirror that it needs.
#[rustfmt::skip]
fn mirror_commands() -> Vec<(&'static str, Action, Mirror)> {
    let volumes = vec![SwitchedVolume { name: "v1".into(), remote: "r".into(), rollback: None, has_conflict: false, generation: None }];
    let switch = |switch| Action::SwitchMirrors(SwitchMirrors { id: Uuid::nil(), switch, volumes: volumes.clone() });
    let step = |step| Action::AdvanceMirrors(AdvanceMirrors { mirrors: vec![(id(1), 0)], step });
    let (mut aside, mut demoted) = (Mirror::default(), Mirror::default());
    (aside.lineage.is_aside, aside.is_deleted) = (true, true);
    demoted.lineage.marker = Some(Marker::Demoted { successor: None });
    vec![
        ("demote", switch(Switch::Demote(None)), Mirror { is_primary: true, ..Mirror::default() }),
        ("rejoin with unknown content", switch(Switch::Rejoin), aside.clone()),
        ("promote unknown content", switch(Switch::Force), aside),
        ("promote by force", switch(Switch::Force), demoted),
        ("announce a role", step(MirrorStep::Announce(Uuid::nil())), Mirror::default()),
        ("update a standby", step(MirrorStep::Update(in_place())), Mirror::default()),
    ]
}

/// Puts the volume in all `states`, and takes away each one that refuses the command. Returns them in that order, and
/// then the answer that remains.
async fn refusals(
    c: &mut Catalogue,
    (action, mirror): (&Action, &Mirror),
    mut states: Vec<(&str, &str, &str)>,
    messages: &mut BTreeSet<String>,
) -> String {
    let mut line = String::new();
    loop {
        let setup: Vec<_> = states.iter().map(|(_, _, statements)| *statements).collect();
        let script = format!(
            "BEGIN; INSERT INTO mirrors SELECT id, '{}', 'r', 0 FROM volumes; {}",
            json!(mirror),
            setup.join("; ")
        );
        c.conn
            .execute(sqlx::raw_sql(AssertSqlSafe(script)))
            .await
            .unwrap();
        let command = Command {
            at: "2026-01-01T00:00:00Z".into(),
            principal: None,
            action: action.clone(),
        };
        let reply = apply(&mut c.conn, c.index + 1, &command).await.unwrap();
        c.conn.execute("ROLLBACK").await.unwrap();
        let answer = match reply {
            Ok(Outcome::Row(_)) => "Row".to_owned(),
            Ok(outcome) => format!("{outcome:?}"),
            Err(rejected) => rejected.to_string(),
        };
        let Some(index) = states.iter().position(|(_, words, _)| answer.contains(words)) else {
            return format!("{line}({answer})");
        };
        write!(line, "{} ", states.remove(index).0).unwrap();
        messages.insert(answer);
    }
}

#[tokio::test]
async fn each_state_of_a_volume_refuses_its_commands_in_order() {
    let mut c = with_snapshot().await;
    let remote = json!({"name": "r", "settings": {"url": "file:///r"}, "tenants": []});
    c.run(stored("create-remote", remote)).await.unwrap();
    let mut all = mirror_commands();
    let revision = c.volume("v1").await.row.revision;
    let others = commands(revision).into_iter();
    all.extend(others.map(|(name, action)| (name, action, Mirror::default())));
    let protect = stored("protect-volume", json!({"protected": true}));
    all.push(("protect", protect, Mirror::default()));

    let (mut table, mut messages) = (String::new(), BTreeSet::new());
    for (name, action, mirror) in &all {
        writeln!(table, "{name}").unwrap();
        // A volume has one phase. Some commands are also done at once if their own effect is present.
        for left_out in ["deleting", "creating"] {
            let is_own =
                |state| [("protect", "protected"), ("delete later", "deferred")].contains(&(*name, state));
            let states = STATES
                .into_iter()
                .filter(|state| state.0 != left_out && !is_own(state.0));
            let line = refusals(&mut c, (action, mirror), states.collect(), &mut messages).await;
            writeln!(table, "    {line}").unwrap();
        }
    }
    insta::assert_snapshot!(format!("{table}\n{}", Vec::from_iter(messages).join("\n")));
}
