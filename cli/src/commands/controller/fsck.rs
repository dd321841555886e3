//! `storctl controller fsck`: the catalogue against what the nodes hold. It changes nothing.

use std::time::Duration;

use stor_api::objects::Check;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::table::{Column, Table};

/// What differs only now is about to be settled: it is looked at twice. Nodes tell all they hold once a second.
const AGAIN: Duration = Duration::from_secs(3);

pub(super) async fn run(context: &Context) -> Result<(), Failure> {
    let mut found = context.client.differences().await?;
    if !found.is_empty() && !context.no_wait {
        tokio::time::sleep(AGAIN).await;
        let now = context.client.differences().await?;
        let is_there = |one: &Check| {
            let same = |other: &Check| (&one.code, &one.objects) == (&other.code, &other.objects);
            now.iter().any(same)
        };
        found.retain(is_there);
    }
    let count = found.len();
    context
        .out
        .list(found, "the catalogue and what the nodes hold are the same", table)?;
    match count {
        0 => Ok(()),
        1 => Err(Failure::new(Exit::Failed, "1 difference")),
        count => Err(Failure::new(Exit::Failed, format!("{count} differences"))),
    }
}

fn table(found: &[Check]) -> Table {
    let mut table = Table::new(&[
        Column::left("CODE"),
        Column::left("DIFFERENCE"),
        Column::left("WHAT TO DO"),
    ]);
    for one in found {
        table.row([
            one.code.clone().into(),
            one.message.clone().into(),
            one.remedy.clone().into(),
        ]);
    }
    table
}
