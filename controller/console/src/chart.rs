//! I/O charts, drawn as SVG on the server.

use maud::{Markup, html};
use stor_api::objects::{IoRates, IoReport};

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
pub(crate) fn throughput(bytes_per_second: f64) -> String {
    format!("{}/s", stor_api::size::format(bytes_per_second as u64))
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
    html! { div.charts { @for quantity in &QUANTITIES { (chart(quantity, report)) } } }
}

fn chart(quantity: &Quantity, report: &IoReport) -> Markup {
    let samples: Vec<_> = report
        .history
        .iter()
        .map(|sample| (quantity.values)(&sample.rates))
        .collect();
    let scale = samples
        .iter()
        .flatten()
        .flatten()
        .copied()
        .fold(quantity.min_scale, f64::max);
    let [read, write] =
        (quantity.values)(&report.total).map(|value| value.map_or_else(|| "–".to_owned(), quantity.format));
    html! {
        section.card.chart {
            h2 { (quantity.title) }
            p.legend { span.read { "Read " strong { (read) } } span.write { "Write " strong { (write) } } }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img"
                aria-label={ (quantity.title) " in the last minutes" } {
                path.grid d={ "M0 0H" (WIDTH) "M0 " (HEIGHT / 2.0) "H" (WIDTH) "M0 " (HEIGHT) "H" (WIDTH) } {}
                path.read d=(line(samples.iter().map(|[read, _]| *read), scale)) {}
                path.write d=(line(samples.iter().map(|[_, write]| *write), scale)) {}
            }
            p.axis { span { (span(report)) } span { "scale 0 to " ((quantity.format)(scale)) } }
        }
    }
}

/// The time that the history covers.
fn span(report: &IoReport) -> String {
    let mut times = report
        .history
        .iter()
        .filter_map(|sample| sample.time.parse::<jiff::Timestamp>().ok());
    match times
        .next()
        .zip(times.next_back())
        .map(|(first, last)| last.duration_since(first).as_secs())
    {
        None => "no samples yet".to_owned(),
        Some(seconds @ ..90) => format!("last {seconds} s"),
        Some(seconds) => format!("last {} min", (seconds + 30) / 60),
    }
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
    fn an_absent_value_leaves_a_gap() {
        let values = [Some(0.0), Some(10.0), None, Some(5.0)];
        assert_eq!(
            line(values.into_iter(), 10.0),
            "M0.0 80.0h0L100.0 0.0M300.0 40.0h0"
        );
    }
}
