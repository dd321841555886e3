//! Tests of the audit log: its retention, and the entries of a change with several commands.

use stor_catalogue::command::Note;

use super::fixture::{Catalogue, with_volume};
use crate::apply;
use crate::audit::{DENIED_REQUEST, MAX_AUDIT_ENTRIES, MAX_DENIAL_ENTRIES};
use crate::command::{Action, By, Command};
use crate::outcome::{Outcome, Rejected, Reply};
use crate::volume::ProtectVolume;

/// Inserts `count` entries directly, and adds five more through commands.
async fn record(c: &mut Catalogue, name: &str, count: u64) {
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) \
                INSERT INTO audit SELECT NULL, '', '', '', '', ?, '' FROM n";
    let fill = sqlx::query(fill).bind(i64::try_from(count).unwrap()).bind(name);
    fill.execute(&mut c.conn).await.unwrap();
    let note = Action::Note(Note {
        name: name.into(),
        outcome: None,
    });
    for _ in 0..5 {
        request(c, note.clone()).await.unwrap();
    }
}

async fn request(c: &mut Catalogue, action: Action) -> Reply {
    let command = Command {
        at: "2026-01-01T00:00:00Z".into(),
        principal: Some(By {
            actor: "token ci".into(),
            origin: "127.0.0.1".into(),
            request: "GET /".into(),
            tenant: None,
        }),
        action,
    };
    c.index += 1;
    apply(&mut c.conn, c.index, &command).await.unwrap()
}

async fn count(c: &mut Catalogue, name: &str) -> u64 {
    let query = sqlx::query_scalar("SELECT COUNT(*) FROM audit WHERE change = ?");
    query.bind(name).fetch_one(&mut c.conn).await.unwrap()
}

#[tokio::test]
async fn denials_do_not_displace_changes() {
    let mut c = Catalogue::new().await;
    record(&mut c, "change", MAX_AUDIT_ENTRIES + MAX_DENIAL_ENTRIES).await;
    assert_eq!(
        count(&mut c, "change").await,
        MAX_AUDIT_ENTRIES + MAX_DENIAL_ENTRIES
    );
    record(&mut c, DENIED_REQUEST, MAX_AUDIT_ENTRIES).await;
    assert_eq!(count(&mut c, "change").await, MAX_AUDIT_ENTRIES);
    assert_eq!(count(&mut c, DENIED_REQUEST).await, MAX_DENIAL_ENTRIES);
}

#[tokio::test]
async fn commands_that_go_together_are_all_applied_or_none() {
    let mut c = with_volume().await;
    let protect = |changes: [(&str, bool); 2]| {
        let one = |(name, protected): (&str, bool)| {
            Action::ProtectVolume(ProtectVolume {
                name: name.into(),
                expect: None,
                protected,
            })
        };
        Action::Together {
            actions: changes.map(one).into(),
        }
    };
    let before = c.volume("v1").await;
    let reply = request(&mut c, protect([("v1", true), ("absent", true)])).await;
    std::assert_matches!(reply, Err(Rejected::NotFound { .. }));
    assert_eq!(c.volume("v1").await, before);
    assert_eq!(count(&mut c, "protect-volume v1 protected=true").await, 0);
    assert_eq!(count(&mut c, "protect-volume absent protected=true").await, 1);

    assert_eq!(
        request(&mut c, protect([("v1", true), ("v1", false)])).await,
        Ok(Outcome::Changed)
    );
    assert_ne!(c.volume("v1").await, before);
    assert_eq!(count(&mut c, "protect-volume v1 protected=true").await, 1);
    assert_eq!(count(&mut c, "protect-volume v1 protected=false").await, 1);
}
