//! `storctl tenant usage`.

use std::borrow::Cow;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use stor_api::objects::{Usage, UsageDetail, UsageQuery};
use stor_api::size;

use crate::commands::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::table::Table;
use crate::output::{Format, print};
use crate::parse;

/// The arguments of `storctl tenant usage`.
#[derive(Debug, Args)]
pub(crate) struct UsageArgs {
    /// Show only this tenant
    #[arg(add = completion::tenants(), value_parser = parse::existing)]
    name: Option<String>,
    /// Show the mean space and the I/O of this month in UTC [default: the present space, and this month's I/O]
    #[arg(long, value_name = "YYYY-MM")]
    month: Option<String>,
    /// Sum the rows of each tenant, or of each of its classes or namespaces
    #[arg(long, value_parser = PossibleValuesParser::new(["tenant", "class", "namespace"])
        .try_map(|word| serde_json::from_value::<UsageDetail>(word.into())))]
    by: Option<UsageDetail>,
    /// Print CSV for a spreadsheet, with sizes in bytes
    #[arg(long)]
    csv: bool,
}

pub(super) async fn run(context: &Context, args: UsageArgs) -> Result<(), Failure> {
    if args.csv && context.out.format != Format::Table {
        return Err(Failure::new(Exit::Usage, "--csv cannot be used with --output"));
    }
    let query = UsageQuery {
        month: args.month,
        tenant: args.name,
        by: args.by,
    };
    let rows = context.client.usage(&query).await?.items;
    if args.csv {
        return print(&csv(rows).map_err(|error| Failure::failed(error.to_string()))?);
    }
    let remark = rows.first().map(|Usage { month, seconds, .. }| match seconds {
        Some(seconds) => format!(
            "space is the mean over the {} that {month} has on record",
            hours(*seconds)
        ),
        None => format!("space is that of the last measurement, and I/O is the sum of {month}"),
    });
    context
        .out
        .list(rows, "no usage found; it is measured about once a minute", table)?;
    remark.inspect(|text| context.out.remark(text));
    Ok(())
}

fn hours(seconds: u64) -> String {
    format!("{}.{} hours", seconds / 3600, seconds % 3600 / 360)
}

fn table(rows: &[Usage]) -> Table {
    table! { row in rows;
        "TENANT" left => format!("{}{}", row.tenant, if row.tenant_deleted { " (deleted)" } else { "" }),
        "CLASS" optional => row.class.clone(),
        "NAMESPACE" optional => row.namespace.clone(),
        "PROVISIONED" right => size::format(row.provisioned_bytes),
        "USED" right => size::format(row.used_bytes),
        "SNAPSHOTS" right => size::format(row.snapshot_bytes),
        "BACKUPS" right => size::format(row.backup_bytes),
        "READS" right => row.reads.to_string(),
        "READ" right => size::format(row.read_bytes),
        "WRITES" right => row.writes.to_string(),
        "WRITTEN" right => size::format(row.written_bytes),
    }
}

/// A spreadsheet takes a cell for a formula, a number, a date or a truth value by its content, even in quotes. A leading
/// apostrophe keeps it text. In some languages, it also splits a line at each semicolon.
fn as_text(text: &str) -> Cow<'_, str> {
    const MONTHS: [&str; 12] = [
        "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
    ];
    let lower = text.to_lowercase();
    let is_date =
        MONTHS.iter().any(|month| lower.starts_with(month)) && lower.ends_with(|c: char| c.is_ascii_digit());
    let is_word = text.starts_with(char::is_alphabetic) && !is_date && !matches!(&*lower, "true" | "false");
    let kept = if is_word || text.is_empty() {
        Cow::Borrowed(text)
    } else {
        format!("'{text}").into()
    };
    if kept.contains(';') {
        kept.replace(';', ";'").into()
    } else {
        kept
    }
}

fn csv(rows: Vec<Usage>) -> csv::Result<String> {
    // The header follows from a row, so a report without rows needs one that is cut off again.
    let lines = rows.len() + 1;
    let mut writer = csv::Writer::from_writer(Vec::new());
    for mut row in rows.into_iter().chain([Usage::default()]) {
        for text in [&mut row.tenant, &mut row.class, &mut row.namespace] {
            *text = as_text(text).into_owned();
        }
        writer.serialize(row)?;
    }
    writer.flush()?;
    Ok(String::from_utf8_lossy(writer.get_ref())
        .split_inclusive('\n')
        .take(lines)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_text_in_a_spreadsheet() {
        let namespaces = [
            "shop", "=1+1", "-2", "@SUM(A1)", " =1", "007", "1e5", "mar-1", "TRUE", "a;=1", "a,\"b\"",
        ];
        let row = |namespace: &str| Usage {
            tenant: "kc1".into(),
            namespace: namespace.into(),
            ..Usage::default()
        };
        let text = csv(namespaces.map(row).into()).unwrap();
        let read: Vec<Usage> = csv::Reader::from_reader(text.as_bytes())
            .deserialize()
            .map(Result::unwrap)
            .collect();
        let kept = [
            "shop",
            "'=1+1",
            "'-2",
            "'@SUM(A1)",
            "' =1",
            "'007",
            "'1e5",
            "'mar-1",
            "'TRUE",
            "a;'=1",
            "a,\"b\"",
        ];
        assert_eq!(read, kept.map(row));
        assert_eq!(
            csv(Vec::new()).unwrap().lines().collect::<Vec<_>>(),
            [text.lines().next().unwrap()]
        );
    }
}
