//! `wait`, `--ignore-not-found`, `--sort-by`, `status --check`, ceilings and webhooks.

use serde_json::{Value, json};

use super::*;

fn ok(body: &Value) -> (u16, String) {
    (200, body.to_string())
}

fn missing(object: &str) -> (u16, String) {
    let mut problem = problem(404);
    problem.kind = "urn:stor:problem:not-found".into();
    problem.title = format!("{object} not found");
    (404, json!(problem).to_string())
}

#[track_caller]
fn run(responses: Vec<(u16, String)>, line: &str, status: i32) -> Output {
    let output = storctl(&fake(responses).url, line);
    assert_eq!(output.status.code(), Some(status), "{line}: {}", err(&output));
    output
}

#[test]
fn wait_ends_on_the_condition_the_deadline_or_an_error() {
    let schema = json!({"properties": {"state": {"enum": ["healthy", "degraded"]}}});
    let api = || ok(&json!({"components": {"schemas": {"Volume": schema, "BackupJob": schema}}}));
    let state = |state: &str| ok(&json!({"state": state}));
    let line = "wait volume db1 --for state=healthy";
    let election = rejection(503).remove(0);
    let output = run(
        vec![api(), state("degraded"), election, state("healthy")],
        line,
        0,
    );
    assert_eq!(out(&output), "volume db1 has state=healthy\n");
    run(
        vec![api(), state("degraded")],
        &format!("{line} --timeout 50ms"),
        7,
    );
    run(vec![api(), missing("volume db1")], line, 3);
    run(vec![api(), state("failed")], "wait job 1 --for state=healthy", 1);
    let output = run(vec![api()], "wait volume db1 --for state=helthy", 2);
    assert!(err(&output).contains("healthy, degraded"));
    let line = "wait volume db1 --for delete";
    run(vec![state("deleting"), missing("volume db1")], line, 0);
    for name in ["a,b", "db1@monday"] {
        run(vec![missing("volume")], &line.replace("db1", name), 2);
    }
    run(vec![(404, "a proxy's page".into())], line, 3);
}

#[test]
fn only_the_named_object_may_be_missing() {
    let responses = vec![missing("class a"), (204, String::new())];
    let output = run(responses, "class delete a b -y --ignore-not-found -o json", 0);
    let item = |name: &str, result: &str| json!({"kind": "class", "name": name, "result": result});
    assert_eq!(
        serde_json::from_slice::<Value>(&output.stdout).unwrap(),
        json!({"items": [item("a", "not-found"), item("b", "deleted")]})
    );
    run(vec![missing("class a")], "class delete a -y", 3);
    let line = "backup delete v@a --remote r --ignore-not-found";
    for (object, status) in [("backup v@a", 0), ("remote r", 3), ("backup job 1", 3)] {
        run(vec![missing(object)], &format!("{line} -y"), status);
    }
    // A missing backup must not end the command before it has looked at the next one.
    // The fake controller gives a dry run only responses that have steps.
    let of_dry_run = |(status, body): (u16, String)| (status, body.replacen('{', r#"{"steps":[],"#, 1));
    run(
        [missing("backup v@a"), rejection(403).remove(0)]
            .map(of_dry_run)
            .into(),
        &line.replace("v@a", "v@a v@b"),
        5,
    );
}

#[test]
fn lists_are_sorted_by_exact_value() {
    let sizes = [("a", (10 << 30) + 4096), ("b", 900 << 20), ("c", 10 << 30)];
    let items = sizes.map(|(name, size_bytes)| Volume {
        name: name.into(),
        size_bytes,
        ..volume(VolumeState::Healthy)
    });
    for (key, names, status) in [
        ("SIZE", "b\nc\na\n", 0),
        ("-size_bytes", "a\nc\nb\n", 0),
        ("in-sync,-name", "c\nb\na\n", 0),
        ("sise", "", 2),
    ] {
        let line = format!("volume list -o name --sort-by {key}");
        assert_eq!(
            out(&run(vec![ok(&json!({"items": items}))], &line, status)),
            names,
            "{key}"
        );
    }
}

fn tenant_status(health: &str) -> Vec<(u16, String)> {
    let check = json!({"code": "X", "severity": "error", "message": "a|b\nc", "objects": [], "remedy": ""});
    vec![ok(
        &json!({"cluster_id": "1", "version": "1", "health": health, "checks": [check], "controllers": [],
        "nodes": stor_api::objects::StatusNodes::default(), "pools": [], "volumes": {"failed": 2}, "work": []}),
    )]
}

#[test]
fn check_follows_the_conventions_of_nagios() {
    for (health, word, status) in [
        ("HEALTH_OK", "OK", 0),
        ("HEALTH_WARN", "WARNING", 1),
        ("HEALTH_ERR", "CRITICAL", 2),
    ] {
        assert_eq!(
            out(&run(tenant_status(health), "status --check", status)),
            format!("STOR {word} - X: a/b c | volumes=2;;;0 volumes_healthy=0;;;0;2\n")
        );
    }
    for options in [
        "",
        "--typo",
        "--watch",
        "--timeout x -o json",
        "--token-file /nonexistent",
    ] {
        let text = out(&run(rejection(401), &format!("status --check {options}"), 3));
        assert!(
            text.starts_with("STOR UNKNOWN - ") && text.lines().count() == 1,
            "{text}"
        );
    }
}

#[test]
fn a_tenant_sees_only_volumes_in_its_status() {
    let text = out(&run(tenant_status("HEALTH_ERR"), "status", 0));
    assert!(
        text.contains("2 failed") && !text.contains("pool") && !text.contains("controllers"),
        "{text}"
    );
}

#[test]
fn a_ceiling_keeps_the_other_rate_and_its_refusal_changes_nothing() {
    let mut class = stor_api::objects::Class::default();
    class.ceiling.iops = Some(500);
    let controller = fake(vec![ok(&json!(class))]);
    assert!(
        storctl(&controller.url, "class set a --max-bandwidth 1M")
            .status
            .success()
    );
    assert_eq!(
        *controller.body.lock().unwrap(),
        r#"{"bytes_per_second":1000000,"iops":500}"#
    );

    let plan = ok(&json!({"steps": [], "placement": []}));
    let controller = fake(vec![ok(&json!(class)), plan, rejection(403).remove(0)]);
    assert_eq!(
        storctl(&controller.url, "class set a --replicas 3 --max-iops 0")
            .status
            .code(),
        Some(5)
    );
    assert!(
        controller.requests.lock().unwrap()[1..]
            .iter()
            .all(|line| line.contains("dry_run=true"))
    );
    run(rejection(500), "tenant set a --max-bandwidth 200", 2);
}

#[test]
fn a_limit_above_the_ceiling_is_shown_with_the_one_in_force() {
    let mut capped = json!(volume(VolumeState::Healthy));
    capped["effective_limits"] = json!({"iops": 100});
    let text = out(&run(vec![ok(&capped)], "volume set db1 --iops 9000", 0));
    assert!(text.contains("gets at most 100 requests"), "{text}");
}

#[test]
fn a_webhook_shows_its_generated_secret_and_a_failed_test_is_an_error() {
    let controller = fake(vec![ok(
        &json!({"name": "a", "origin": "", "min_severity": "warning", "revision": 1}),
    )]);
    let output = storctl(
        &controller.url,
        &format!("webhook create a {} -o name", controller.url),
    );
    let sent: Value = serde_json::from_str(&controller.body.lock().unwrap()).unwrap();
    assert_eq!(sent["secret"], out(&output).trim());
    let delivery = ok(&json!({"time": "", "delivered": false, "result": "status 500"}));
    assert!(err(&run(vec![delivery], "webhook test a", 1)).contains("status 500"));
}
