//! Encoding of a metrics page with the `prometheus` crate.
//!
//! That crate writes names as they are given. `prometheus-client` appends `_total` to every counter and writes
//! only OpenMetrics, which would change released names.

use prometheus::TextEncoder;
use prometheus::proto::{self, Bucket, Counter, Gauge, Histogram, LabelPair, MetricFamily, MetricType};
use stor_proto::LATENCY_BOUNDS_US;
use stor_proto::satellite::LatencyHistogram;

/// The name, type and help text of a metric.
#[derive(Clone, Copy, Debug)]
pub(super) struct Metric {
    pub(super) name: &'static str,
    pub(super) kind: MetricType,
    pub(super) help: &'static str,
}

/// Label names and values, in the order in which they are written.
pub(super) type Labels<'a> = Vec<(&'static str, &'a str)>;

/// A page under construction. Each metric is encoded when it is added, so that only the samples of one metric
/// are in memory at a time. Add each metric once.
#[derive(Debug, Default)]
pub(super) struct Page(String);

impl Page {
    /// Adds a counter or gauge without labels.
    pub(super) fn single(&mut self, metric: Metric, value: u64) {
        self.integers(metric, [(Vec::new(), value)]);
    }

    /// Adds a counter or gauge.
    pub(super) fn integers<'a>(
        &mut self,
        metric: Metric,
        samples: impl IntoIterator<Item = (Labels<'a>, u64)>,
    ) {
        let samples = samples.into_iter().map(|(labels, value)| (labels, float(value)));
        self.floats(metric, samples);
    }

    /// Adds a counter or gauge in seconds, from values in microseconds.
    pub(super) fn durations<'a>(&mut self, metric: Metric, samples: impl Iterator<Item = (Labels<'a>, u64)>) {
        self.floats(metric, samples.map(|(labels, value)| (labels, seconds(value))));
    }

    /// Adds a counter or gauge with fractions.
    pub(super) fn floats<'a>(&mut self, metric: Metric, samples: impl Iterator<Item = (Labels<'a>, f64)>) {
        let samples = samples.map(|(labels, value)| {
            let mut sample = labelled(&labels);
            if metric.kind == MetricType::COUNTER {
                let mut counter = Counter::default();
                counter.set_value(value);
                sample.set_counter(counter);
            } else {
                let mut gauge = Gauge::default();
                gauge.set_value(value);
                sample.set_gauge(gauge);
            }
            sample
        });
        self.encode(metric, samples.collect());
    }

    /// Adds a histogram in seconds.
    pub(super) fn histograms<'a>(
        &mut self,
        metric: Metric,
        samples: impl Iterator<Item = (Labels<'a>, &'a LatencyHistogram)>,
    ) {
        let samples = samples.map(|(labels, latency)| {
            let mut sample = labelled(&labels);
            sample.set_histogram(cumulative(latency));
            sample
        });
        self.encode(metric, samples.collect());
    }

    fn encode(&mut self, metric: Metric, samples: Vec<proto::Metric>) {
        if samples.is_empty() {
            return;
        }
        let mut family = MetricFamily::default();
        family.set_name(metric.name.to_owned());
        family.set_help(metric.help.to_owned());
        family.set_field_type(metric.kind);
        family.set_metric(samples);
        let encoded = TextEncoder::new().encode_utf8(&[family], &mut self.0);
        debug_assert!(
            encoded.is_ok(),
            "only a metric without a name or samples is rejected"
        );
    }

    pub(super) fn into_text(self) -> String {
        self.0
    }
}

fn labelled(labels: &Labels<'_>) -> proto::Metric {
    let pairs = labels.iter().map(|&(name, value)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_owned());
        pair.set_value(value.to_owned());
        pair
    });
    proto::Metric::from_label(pairs.collect())
}

/// Converts the buckets that an engine reports to cumulative ones. The encoder adds the `+Inf` bucket.
fn cumulative(latency: &LatencyHistogram) -> Histogram {
    let mut total = 0_u64;
    let buckets = LATENCY_BOUNDS_US
        .iter()
        .zip(&latency.buckets)
        .map(|(bound, count)| {
            total = total.saturating_add(*count);
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(seconds(*bound));
            bucket.set_cumulative_count(total);
            bucket
        });
    let mut histogram = Histogram::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(saturating_sum(latency.buckets.iter().copied()));
    histogram.set_sample_sum(seconds(latency.sum_us));
    histogram
}

/// Sums values from node reports, which may be arbitrarily large.
pub(super) fn saturating_sum(values: impl Iterator<Item = u64>) -> u64 {
    values.fold(0, u64::saturating_add)
}

#[expect(
    clippy::cast_precision_loss,
    reason = "Prometheus stores every sample as a float"
)]
fn float(value: u64) -> f64 {
    value as f64
}

fn seconds(microseconds: u64) -> f64 {
    float(microseconds) / 1e6
}
