//! The sums of the months.

use super::fixture::*;
use super::*;
use crate::usage::{self, Key, RecordIo, RecordSpace};

fn key() -> Key {
    ["kc1", "id", "gold", "shop"].map(str::to_owned)
}

fn used(remote: &str, space: [u64; 4]) -> Action {
    Action::RecordSpace(RecordSpace {
        tenant_id: "id".into(),
        remote: remote.into(),
        rows: vec![(key(), space)],
    })
}

impl Catalogue {
    async fn run_on(&mut self, day: &str, action: Action) {
        self.index += 1;
        let at = format!("{day}T00:00:00.000Z").as_str().into();
        apply(
            &mut self.conn,
            self.index,
            &Command {
                at,
                principal: None,
                action,
            },
        )
        .await
        .unwrap()
        .unwrap();
    }

    async fn usage(&mut self, month: &str, is_mean: bool) -> Vec<[u64; 4]> {
        let rows = usage::report(&mut self.conn, month, is_mean).await.unwrap();
        rows.iter()
            .map(|row| [row.provisioned, row.used, row.backups, row.writes])
            .collect()
    }
}

#[tokio::test]
async fn month_has_the_mean_space_and_each_batch_once() {
    let mut catalogue = cluster().await;
    let pebibytes = 1 << 55;
    catalogue
        .run_on("2027-01-28", used("", [pebibytes, 100, 0, 0]))
        .await;
    catalogue
        .run_on("2027-01-29", used("", [pebibytes, 500, 0, 0]))
        .await;
    catalogue.run_on("2027-01-30", used("s3", [0, 0, 0, 80])).await;
    for (node, batch) in [("s1", "a"), ("s1", "a"), ("s2", "a"), ("s1", "b")] {
        let rows = vec![(key(), [0, 0, 333, 0])];
        let io = RecordIo {
            node: node.into(),
            pool: "sp01".into(),
            batch: batch.into(),
            rows,
        };
        catalogue.run_on("2027-01-31", Action::RecordIo(io)).await;
    }
    catalogue.run_on("2027-02-03", Action::ExtendUsage).await;
    assert_eq!(catalogue.usage("2027-01", true).await, [[pebibytes, 400, 40, 1]]);
    assert_eq!(catalogue.usage("2027-02", true).await, [[pebibytes, 500, 80, 0]]);
    assert_eq!(catalogue.usage("2027-01", false).await, [[pebibytes, 500, 80, 1]]);
}

#[tokio::test]
async fn thirteen_months_outlast_a_wrong_clock() {
    let mut catalogue = cluster().await;
    let mut day = jiff::civil::date(2025, 1, 1);
    catalogue.run_on(&day.to_string(), used("", [7, 7, 0, 0])).await;
    while day < jiff::civil::date(2027, 2, 10) {
        day += jiff::Span::new().days(7);
        catalogue.run_on(&day.to_string(), Action::ExtendUsage).await;
    }
    for day in ["2099-05-01", "1970-01-01", "2027-02-20"] {
        catalogue.run_on(day, Action::ExtendUsage).await;
    }
    let months: BTreeMap<_, _> = usage::months(&mut catalogue.conn)
        .await
        .unwrap()
        .into_iter()
        .collect();
    assert_eq!(
        (months.len(), months["2026-01"], months["2099-05"]),
        (18, 31 * 86_400, 0)
    );
    assert_eq!(catalogue.usage("2026-01", true).await, [[7, 7, 0, 0]]);
    assert_eq!(catalogue.usage("2025-01", true).await.len(), 0);
}
