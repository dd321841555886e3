//! What goes to each output stream.

use super::*;

#[test]
fn create_waits_and_json_output_is_only_the_volume() {
    let fake = fake(vec![
        not_found(),
        volume_response(VolumeState::Creating),
        volume_response(VolumeState::Creating),
        volume_response(VolumeState::Healthy),
    ]);
    let output = storctl(&fake.url, "-o json volume create db1 1Gi");
    assert_eq!(output.status.code(), Some(0), "{}", err(&output));
    let printed: Volume = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(printed, volume(VolumeState::Healthy));
    assert_eq!(fake.requests.lock().unwrap()[1], "POST /api/v1/volumes HTTP/1.1");
}

#[test]
fn existing_volume_is_not_reported_as_created() {
    let fake = fake(vec![volume_response(VolumeState::Healthy)]);
    let output = storctl(&fake.url, "volume create db1 1Gi");
    assert_eq!(output.status.code(), Some(0), "{}", err(&output));
    let statement = "volume db1 already exists (since 2026-01-01 00:00:00Z); nothing was copied or changed\n";
    assert_eq!(out(&output), statement);
    let output = storctl(&fake.url, "volume create db1 1Gi -o json");
    let document: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
    assert_eq!(document["messages"][0], format!("note: {}", statement.trim_end()));

    fake.requests.lock().unwrap().clear();
    let output = storctl(&fake.url, "volume create db1 1Gi --if-exists fail");
    assert_eq!(output.status.code(), Some(4), "{}", err(&output));
    assert_eq!(
        *fake.requests.lock().unwrap(),
        ["GET /api/v1/volumes/db1 HTTP/1.1"]
    );
}

#[test]
fn delete_and_detach_print_one_json_document() {
    let not_found = rejection(404)[0].clone();
    let healthy = || volume_response(VolumeState::Healthy);
    let deleted = fake(vec![healthy(), (200, "{}".into()), not_found]);
    let output = storctl(&deleted.url, "volume delete db1 --yes -o json");
    let printed: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        printed,
        serde_json::json!({"kind": "volume", "name": "db1", "result": "deleted"})
    );
    let detached = fake(vec![healthy(), (200, "{}".into()), healthy()]);
    let output = storctl(&detached.url, "volume detach db1 --node k1 -o json");
    let printed: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        printed,
        serde_json::json!({"kind": "volume", "name": "db1", "node": "k1", "result": "detached"})
    );
}

#[test]
fn list_distinguishes_unknown_node_from_node_without_volumes() {
    let not_found = fake(rejection(404));
    let output = storctl(&not_found.url, "volume list --node nope");
    assert_eq!(output.status.code(), Some(3), "{}", err(&output));
    let node = r#"{"name":"k1","address":"a","kind":"diskless","state":"online","properties":{},"transports":[],"revision":1}"#;
    let empty = fake(vec![(200, node.into()), (200, r#"{"items":[]}"#.into())]);
    let output = storctl(&empty.url, "volume list --node k1");
    assert_eq!(
        (output.status.code(), err(&output).as_str()),
        (Some(0), "no volumes on node k1\n")
    );
}

#[test]
fn usage_line_omits_options_set_in_the_environment() {
    let output = storctl("http://127.0.0.1:9", "volume attach");
    assert_eq!(output.status.code(), Some(2));
    assert!(
        err(&output).contains("Usage: storctl volume attach"),
        "{}",
        err(&output)
    );
    assert!(!err(&output).contains("--url"), "{}", err(&output));
}

#[test]
fn rejected_placement_lists_every_node() {
    let mut problem = problem(422);
    problem.kind = "urn:stor:problem:no-placement".into();
    problem.title = "no room for volume db1".into();
    problem.placement = vec![PlacementVerdict {
        node: "s2".into(),
        pool: "sp01".into(),
        chosen: false,
        reason: "no tag nvme".into(),
    }];
    let fake = fake(vec![not_found(), (422, serde_json::to_string(&problem).unwrap())]);
    let output = storctl(&fake.url, "volume create db1 1Gi --tag nvme");
    assert_eq!(output.status.code(), Some(1), "{}", err(&output));
    assert!(
        err(&output).contains("  s2    sp01  no      no tag nvme\n"),
        "{}",
        err(&output)
    );
}

#[test]
fn empty_list_prints_a_json_page_or_no_table() {
    let fake = fake(vec![(200, r#"{"items":[]}"#.into())]);
    let output = storctl(&fake.url, "volume list -o json");
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap(),
        serde_json::json!({"items": []})
    );
    assert_eq!(err(&output), "");
    let output = storctl(&fake.url, "volume list");
    assert_eq!((out(&output).as_str(), output.status.code()), ("", Some(0)));
    assert!(err(&output).contains("storctl volume create"), "{}", err(&output));
}

#[test]
fn output_has_no_colour_without_a_terminal() {
    let fake = fake(vec![(
        200,
        serde_json::json!({"items": [volume(VolumeState::Healthy)]}).to_string(),
    )]);
    let output = storctl(&fake.url, "volume list");
    assert!(!out(&output).contains('\u{1b}'), "{}", out(&output));
    assert!(out(&output).contains("healthy"), "{}", out(&output));
}

#[test]
fn completion_script_is_printed_for_every_shell() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let output = storctl("http://127.0.0.1:9", &format!("completion {shell}"));
        assert_eq!(output.status.code(), Some(0), "{}", err(&output));
        assert!(out(&output).contains("storctl"), "{shell}");
    }
}

#[test]
fn json_failure_is_one_document_on_standard_error() {
    let mut problem = problem(409);
    problem.kind = "urn:stor:problem:in-use".into();
    problem.title = "volume db1 is in use".into();
    problem.remedy = "detach it first".into();
    let fake = fake(vec![(409, serde_json::to_string(&problem).unwrap())]);
    let document = |line: &str| {
        let output = storctl(&fake.url, line);
        assert_eq!(out(&output), "", "{line}");
        let document: serde_json::Value = serde_json::from_str(&err(&output)).unwrap();
        assert_eq!(document["exit_status"], output.status.code().unwrap(), "{line}");
        document
    };
    let rejected = document("volume delete db1 --yes -o json");
    assert_eq!(
        (&rejected["type"], &rejected["status"]),
        (&problem.kind.into(), &409.into())
    );
    assert_eq!(rejected["remedy"], "detach it first");
    assert_eq!(rejected["exit_status"], 4);
    let usage = document("volume create -o json db1");
    assert_eq!(usage["type"], "urn:stor:problem:usage");
    assert!(usage.get("status").is_none(), "no request was sent: {usage}");
    assert_eq!(usage["remedy"], "try '--help'", "{usage}");
    let twice = document("node set s1 --property a=1 --property a=2 --output=json");
    assert_eq!(
        twice["title"],
        "the property \"a\" is given more than once; give each key one value"
    );
    let yaml = storctl(&fake.url, "volume create db1 0 -o yaml");
    assert!(
        err(&yaml).starts_with("type: urn:stor:problem:usage\n"),
        "{}",
        err(&yaml)
    );
}

#[test]
fn warning_is_part_of_the_one_document_on_standard_error() {
    let consequences = [serde_json::json!({"kind": "deletes-data", "message": "Data is lost."})];
    let plan = serde_json::json!({"steps": [], "placement": [], "consequences": consequences});
    for (response, status) in [(not_found(), 3), (volume_response(VolumeState::Healthy), 0)] {
        let fake = fake(vec![
            volume_response(VolumeState::Healthy),
            (200, plan.to_string()),
            response,
        ]);
        let output = storctl(&fake.url, "volume rename db0 db1 -o json");
        assert_eq!(output.status.code(), Some(status), "{}", err(&output));
        let document: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
        assert_eq!(document["exit_status"], status);
        assert_eq!(
            document["messages"],
            serde_json::json!(["warning: Data is lost."])
        );
        assert_eq!(document["title"].is_string(), status != 0);
        assert!(!out(&output).contains("Data is lost."));
    }
}
