//! Tests of the limits and the ends of sessions.

use super::fixture::Catalogue;
use crate::api_token::{DeleteApiToken, NewApiToken, Role};
use crate::command::{Action, By, Command};
use crate::login::{self, Session};

fn session(n: u32) -> Session {
    Session {
        id: n.to_string(),
        secret: String::new(),
        actor: "token t".into(),
        role: Role::Viewer,
        tenant: None,
        is_console: true,
        parent: Some("id".into()),
        provider: None,
        created: format!("{n:02}").as_str().into(),
        expires: "2027".into(),
        subject: None,
        unverified_email: None,
    }
}

fn add_token() -> Action {
    Action::AddApiToken(NewApiToken {
        name: "t".into(),
        id: "id".into(),
        secret: String::new(),
        role: Role::Viewer,
        expires: None,
        ca_fingerprint: None,
        tenant: None,
        networks: Vec::new(),
    })
}

#[tokio::test]
async fn sessions_of_a_user_include_those_under_an_earlier_name() {
    let mut c = Catalogue::new().await;
    c.run(add_token()).await.unwrap();
    let users = [
        ("old", Some("7")),
        ("new", Some("7")),
        ("new", None),
        ("bob", Some("8")),
        ("eve", None),
    ];
    for (n, (name, subject)) in (0..).zip(users) {
        let new = Session {
            actor: format!("user {name}"),
            subject: subject.map(str::to_owned),
            ..session(n)
        };
        c.run(Action::LogIn(Box::new(new))).await.unwrap();
    }
    let name = "user:new".into();
    c.run(Action::EndSession { name }).await.unwrap();
    let left = login::sessions(&mut c.conn, &"".into()).await.unwrap();
    assert_eq!(
        left.iter().map(|one| &one.actor).collect::<Vec<_>>(),
        ["user bob", "user eve"]
    );
}

#[tokio::test]
async fn sessions_are_bounded_and_end_with_their_token() {
    let mut c = Catalogue::new().await;
    let log_in = |n| Action::LogIn(Box::new(session(n)));
    c.run(log_in(0)).await.unwrap_err();
    c.run(add_token()).await.unwrap();
    for n in 0..2001 {
        let change = if n == 0 { "delete-volume v" } else { "log-in 1" };
        let entry = ["", "", "", "", change, ""].into_iter();
        entry
            .fold(sqlx::query(crate::audit::ADD_AUDIT), sqlx::query::Query::bind)
            .execute(&mut c.conn)
            .await
            .unwrap();
    }
    for n in 0..40 {
        let command = Command {
            at: "2026".into(),
            principal: Some(By::default()),
            action: log_in(n),
        };
        crate::apply(&mut c.conn, 3, &command).await.unwrap().unwrap();
    }
    let query = sqlx::query_as("SELECT COUNT(*), MIN(change) FROM audit");
    let log: (u32, String) = query.fetch_one(&mut c.conn).await.unwrap();
    assert_eq!(log, (2001, "delete-volume v".into()));
    assert_eq!(
        login::sessions(&mut c.conn, &"2026".into()).await.unwrap().len(),
        32
    );
    assert_eq!(login::session(&mut c.conn, "7").await.unwrap(), None);
    assert_eq!(login::sessions(&mut c.conn, &"2028".into()).await.unwrap(), []);
    c.run(Action::DeleteApiToken(DeleteApiToken {
        name: "t".into(),
        expect: None,
    }))
    .await
    .unwrap();
    assert_eq!(login::sessions(&mut c.conn, &"2026".into()).await.unwrap(), []);
}
