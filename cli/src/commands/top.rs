//! `storctl top`: live I/O by volume, tenant, node and pool.

use clap::Args;
use stor_api::kubernetes::label;
use stor_api::objects::{IoRates, IoReport, NamedIo, PoolLoad};
use stor_api::size;

use crate::context::Context;
use crate::error::Failure;
use crate::output::table::{Cell, Column, Table, Tone};
use crate::{parse, watch};

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Show only this volume
    #[arg(value_parser = parse::existing)]
    volume: Option<String>,
    /// Show only the volumes of this tenant
    #[arg(long, value_parser = parse::existing, conflicts_with = "volume")]
    tenant: Option<String>,
    /// Maximum number of volumes, of tenants, of nodes and of pools to show
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Print one sample and exit; the default unless a table is printed to a terminal
    #[arg(long)]
    once: bool,
}

/// Runs `storctl top`.
pub(crate) async fn run(context: &Context, args: &TopArgs) -> Result<(), Failure> {
    let show = async |context: &Context| {
        let report = match &args.tenant {
            Some(tenant) => context.client.io_of_tenant(tenant, args.limit).await?,
            None => context.client.io(args.volume.as_deref(), args.limit).await?,
        };
        context.out.object(&report, render)
    };
    if args.once || !watch::redraws(context) {
        show(context).await
    } else {
        watch::run(context, show).await
    }
}

fn render(report: &IoReport) -> String {
    if report.volumes.is_empty() {
        return "no I/O: nothing is attached; attach a volume with `storctl volume attach`\n".to_owned();
    }
    let mut volumes = table("VOLUME", &report.volumes);
    volumes.row(cells("(total)", &report.total));
    let mut text = volumes.render(None);
    for (title, entries) in [("TENANT", &report.tenants), ("NODE", &report.nodes)] {
        if !entries.is_empty() {
            text.push('\n');
            text.push_str(&table(title, entries).render(None));
        }
    }
    if !report.pools.is_empty() {
        text.push('\n');
        text.push_str(&pools(&report.pools).render(None));
    }
    text
}

fn pools(loads: &[PoolLoad]) -> Table {
    table! { load in loads;
        "POOL" left => load.name.as_str(),
        "NODE" left => load.node.as_str(),
        "QUEUE" right => format!("{:.1}", load.queue),
        "LATENCY" right => latency(load.latency_seconds),
        "SATURATED" left => if load.saturated { Cell::new("yes", Tone::Bad) } else { "no".into() },
    }
}

fn table(title: &'static str, entries: &[NamedIo]) -> Table {
    let mut table = Table::new(&[
        Column::left(title),
        Column::right("R-IOPS"),
        Column::right("W-IOPS"),
        Column::right("READ"),
        Column::right("WRITE"),
        Column::right("R-LAT"),
        Column::right("W-LAT"),
        Column::right("ERRORS/S"),
    ]);
    for entry in entries {
        table.row(cells(&label(&entry.name, entry.claim.as_deref()), &entry.rates));
    }
    table
}

fn cells(name: &str, rates: &IoRates) -> [Cell; 8] {
    let errors = if rates.errors_per_second > 0.0 {
        Tone::Bad
    } else {
        Tone::Plain
    };
    [
        name.into(),
        per_second(rates.read_iops).into(),
        per_second(rates.write_iops).into(),
        throughput(rates.read_bytes_per_second).into(),
        throughput(rates.write_bytes_per_second).into(),
        latency(rates.read_latency_seconds).into(),
        latency(rates.write_latency_seconds).into(),
        Cell::new(per_second(rates.errors_per_second), errors),
    ]
}

/// A low rate has a decimal, so that a single request does not round to zero.
fn per_second(rate: f64) -> String {
    let decimals = usize::from(rate > 0.0 && rate < 10.0);
    format!("{rate:.decimals$}")
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates"
)]
fn throughput(bytes_per_second: f64) -> String {
    format!("{}/s", size::format(bytes_per_second as u64))
}

fn latency(seconds: Option<f64>) -> String {
    match seconds {
        None => "-".to_owned(),
        Some(seconds) if seconds < 1.0 => format!("{:.2} ms", seconds * 1e3),
        Some(seconds) => format!("{seconds:.2} s"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rates_are_shown_with_units() {
        let rates = json!({
            "read_iops": 0.0, "write_iops": 1200.4, "read_bytes_per_second": 0.0,
            "write_bytes_per_second": 5_242_880.0, "write_latency_seconds": 0.000_42, "errors_per_second": 0.33,
        });
        let report = json!({
            "total": rates, "history": [],
            "volumes": [{"name": "db1", "rates": rates}], "nodes": [{"name": "k1", "rates": rates}],
            "pools": [{"name": "hdd", "node": "s1", "queue": 38.25, "latency_seconds": 0.25, "saturated": true}],
        });
        let text = render(&serde_json::from_value(report).unwrap());
        let text = anstream::adapter::strip_str(&text).to_string();
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<_> = text.lines().map(words).collect();
        assert_eq!(lines[1], "db1 0 1200 0 B/s 5.0 MiB/s - 0.42 ms 0.3");
        assert!(
            lines[2].starts_with("(total) 0 1200") && lines[5].starts_with("k1 0 1200"),
            "{text}"
        );
        assert_eq!(lines[8], "hdd s1 38.2 250.00 ms yes");
        assert!(render(&IoReport::default()).contains("nothing is attached"));
    }
}
