//! `storctl controller fsck`: read-only comparison of the catalogue with the state that the nodes report.

use std::time::Duration;

use stor_api::objects::Check;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::table::Table;

/// Delay before the second check, which filters out transient differences. Nodes report their full state once
/// per second.
const RECHECK_DELAY: Duration = Duration::from_secs(3);

pub(super) async fn run(context: &Context) -> Result<(), Failure> {
    let mut found = context.client.differences().await?;
    if !found.is_empty() && !context.no_wait {
        tokio::time::sleep(RECHECK_DELAY).await;
        let rechecked = context.client.differences().await?;
        let persists = |check: &Check| {
            let same = |other: &Check| (&check.code, &check.objects) == (&other.code, &other.objects);
            rechecked.iter().any(same)
        };
        found.retain(persists);
    }
    let count = found.len();
    context.out.list(
        found,
        "no differences found between the catalogue and the nodes",
        table,
    )?;
    match count {
        0 => Ok(()),
        1 => Err(Failure::new(Exit::Failed, "found 1 difference")),
        count => Err(Failure::new(Exit::Failed, format!("found {count} differences"))),
    }
}

fn table(found: &[Check]) -> Table {
    table! { check in found;
        "CODE" left => check.code.clone(),
        "DIFFERENCE" left => check.message.clone(),
        "REMEDY" left => check.remedy.clone(),
    }
}
