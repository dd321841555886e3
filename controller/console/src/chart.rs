//! Charts of I/O and pool usage, drawn as SVG on the server. The script shows the sample under the pointer.

use maud::{Markup, html};
use stor_api::objects::{ClusterHistory, IoRates, IoReport, IoSample, PoolHistory};

/// The size of a chart's coordinate system. The style sheet stretches it.
const WIDTH: f64 = 300.0;
const HEIGHT: f64 = 80.0;

/// One quantity, for reads and for writes.
struct Quantity {
    title: &'static str,
    values: fn(&IoRates) -> [Option<f64>; 2],
    format: fn(f64) -> String,
    /// The smallest top of the scale, so that noise does not fill the chart.
    min_scale: f64,
}

const QUANTITIES: [Quantity; 3] = [
    Quantity {
        title: "IOPS",
        values: |rates| [Some(rates.read_iops), Some(rates.write_iops)],
        format: iops,
        min_scale: 10.0,
    },
    Quantity {
        title: "Throughput",
        values: |rates| {
            [
                Some(rates.read_bytes_per_second),
                Some(rates.write_bytes_per_second),
            ]
        },
        format: throughput,
        min_scale: 1_048_576.0,
    },
    Quantity {
        title: "Latency",
        values: |rates| [rates.read_latency_seconds, rates.write_latency_seconds],
        format: latency,
        min_scale: 0.001,
    },
];

pub(crate) fn iops(value: f64) -> String {
    if value < 10_000.0 {
        format!("{value:.0}")
    } else {
        format!("{:.1}k", value / 1000.0)
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates"
)]
fn size(bytes: f64) -> String {
    stor_api::size::format(bytes as u64)
}

pub(crate) fn throughput(bytes_per_second: f64) -> String {
    format!("{}/s", size(bytes_per_second))
}

pub(crate) fn latency(seconds: f64) -> String {
    match seconds {
        ..0.001 => format!("{:.0} µs", seconds * 1e6),
        ..1.0 => format!("{:.1} ms", seconds * 1e3),
        _ => format!("{seconds:.1} s"),
    }
}

/// The three charts of a report, side by side.
pub(crate) fn all(report: &IoReport) -> Markup {
    html! { div.charts { @for quantity in &QUANTITIES { (io(quantity, &report.history, Some(&report.total))) } } }
}

/// The I/O and the pools of the last day.
pub(crate) fn history(history: &ClusterHistory) -> Markup {
    let latest = history.io.last().map(|sample| &sample.rates);
    html! { div.charts {
        @for quantity in &QUANTITIES { (io(quantity, &history.io, latest)) }
        @for one in &history.pools { (pool(one)) }
    } }
}

fn io(quantity: &Quantity, history: &[IoSample], latest: Option<&IoRates>) -> Markup {
    draw(&Chart {
        title: quantity.title,
        labels: ["Read", "Write"],
        samples: history
            .iter()
            .map(|sample| (sample.time.as_str(), (quantity.values)(&sample.rates)))
            .collect(),
        latest: latest.map_or_default(quantity.values),
        format: quantity.format,
        min_scale: quantity.min_scale,
    })
}

#[expect(clippy::cast_precision_loss, reason = "a chart shows four digits")]
fn pool(pool: &PoolHistory) -> Markup {
    let samples: Vec<_> = pool
        .usage
        .iter()
        .map(|one| {
            (
                one.time.as_str(),
                [one.used_bytes, one.capacity_bytes].map(|bytes| Some(bytes as f64)),
            )
        })
        .collect();
    draw(&Chart {
        title: &format!("Pool {}", pool.name),
        labels: ["Used", "Capacity"],
        latest: samples.last().map_or_default(|(_, values)| *values),
        samples,
        format: size,
        min_scale: 1024.0,
    })
}

/// Two lines over evenly spaced times.
struct Chart<'a> {
    title: &'a str,
    labels: [&'a str; 2],
    samples: Vec<(&'a str, [Option<f64>; 2])>,
    latest: [Option<f64>; 2],
    format: fn(f64) -> String,
    min_scale: f64,
}

fn draw(chart: &Chart<'_>) -> Markup {
    let (samples, [first_label, second_label]) = (&chart.samples, chart.labels);
    let values = || samples.iter().map(|(_, values)| *values);
    let scale = values().flatten().flatten().fold(chart.min_scale, f64::max);
    let show = |value: Option<f64>| value.map_or_else(|| "–".to_owned(), chart.format);
    let readings = samples.iter().map(|(time, values)| {
        let [first, second] = values.map(show);
        format!(
            "{}\n{first_label} {first}\n{second_label} {second}",
            clock(time, "%F %TZ")
        )
    });
    let middle = samples.get(samples.len() / 2).filter(|_| samples.len() > 10);
    let ticks = [
        samples.first(),
        middle,
        samples.last().filter(|_| samples.len() > 1),
    ];
    let [first, second] = chart.latest.map(show);
    html! {
        section.card.chart {
            h2 { (chart.title) }
            p.legend { span.read { (first_label) " " strong { (first) } } span.write { (second_label) " " strong { (second) } } }
            div.plot {
                p.axis.values { span { (show(Some(scale))) } span { (show(Some(scale / 2.0))) } span { "0" } }
                svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img"
                    aria-label={ "Chart: " (chart.title) } data-readings=(readings.collect::<Vec<_>>().join("|")) {
                    path.grid d={ "M0 0H" (WIDTH) "M0 " (HEIGHT / 2.0) "H" (WIDTH) "M0 0V" (HEIGHT) "H" (WIDTH) } {}
                    path.read d=(line(values().map(|[value, _]| value), scale)) {}
                    path.write d=(line(values().map(|[_, value]| value), scale)) {}
                }
                p.axis.times {
                    @for (time, _) in ticks.into_iter().flatten() { span { (clock(time, "%TZ")) } }
                    @if samples.is_empty() { "no samples yet" }
                }
            }
        }
    }
}

fn clock(time: &str, format: &str) -> String {
    time.parse::<jiff::Timestamp>()
        .map_or_default(|time| time.strftime(format).to_string())
}

/// The SVG path through evenly spaced values. An absent value leaves a gap.
#[expect(
    clippy::cast_precision_loss,
    reason = "a history has at most a few hundred samples"
)]
fn line(values: impl ExactSizeIterator<Item = Option<f64>>, scale: f64) -> String {
    let step = WIDTH / (values.len().max(2) - 1) as f64;
    let (mut path, mut is_drawing) = (String::new(), false);
    for (index, value) in values.enumerate() {
        if let Some(value) = value {
            let point = format!("{:.1} {:.1}", index as f64 * step, HEIGHT * (1.0 - value / scale));
            // A line of no length draws a lone sample as a dot.
            path.extend([if is_drawing {
                format!("L{point}")
            } else {
                format!("M{point}h0")
            }]);
        }
        is_drawing = value.is_some();
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_chart_has_axes_and_a_reading_for_each_sample() {
        let sample = |time: &str, used: u64| serde_json::json!({"time": time, "used_bytes": used, "capacity_bytes": 8192});
        let usage = [
            sample("2030-01-01T10:00:00Z", 1024),
            sample("2030-01-01T10:05:00Z", 2048),
        ];
        let history = serde_json::from_value(serde_json::json!({"name": "main", "usage": usage})).unwrap();
        let chart = pool(&history).into_string();
        for part in [
            "<span>8.0 KiB</span><span>4.0 KiB</span><span>0</span>",
            "<span>10:00:00Z</span><span>10:05:00Z</span>",
            "|2030-01-01 10:05:00Z\nUsed 2.0 KiB\nCapacity 8.0 KiB",
        ] {
            assert!(chart.contains(part), "{part}: {chart}");
        }
    }

    #[test]
    fn an_absent_value_leaves_a_gap() {
        let values = [Some(0.0), Some(10.0), None, Some(5.0)];
        assert_eq!(
            line(values.into_iter(), 10.0),
            "M0.0 80.0h0L100.0 0.0M300.0 40.0h0"
        );
    }
}
