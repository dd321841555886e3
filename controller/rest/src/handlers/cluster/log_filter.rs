//! The query parameters that filter the event log and the audit log.

use axum::http::Uri;
use serde::{Deserialize, Deserializer};
use stor_catalogue::Time;
use stor_catalogue::log_filter::LogFilter;

use crate::extract::query;
use crate::problem::Failure;

/// Filter parameters of a log.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(in crate::handlers) struct LogParams {
    /// Return only the entries that contain this text. The case of ASCII letters is ignored.
    #[serde(default)]
    #[param(required = false)]
    text: String,
    /// Return only the entries from this time on, RFC 3339.
    #[serde(default, deserialize_with = "time")]
    #[param(required = false)]
    since: String,
    /// Return only the entries up to this time, RFC 3339.
    #[serde(default, deserialize_with = "time")]
    #[param(required = false)]
    until: String,
}

impl LogParams {
    /// Returns the filter, and a URI with the other parameters. With `serde(flatten)`, unknown ones would pass.
    pub(in crate::handlers) fn split(uri: &Uri) -> Result<(Self, Uri), Failure> {
        let mut pairs: Vec<_> = uri.query().unwrap_or_default().split('&').collect();
        pairs.retain(|pair| !matches!(pair.split('=').next(), Some("text" | "since" | "until")));
        let rest = Uri::try_from(format!("/?{}", pairs.join("&"))).map_err(Failure::invalid)?;
        Ok((query(uri)?, rest))
    }

    pub(in crate::handlers) fn filter(&self) -> LogFilter<'_> {
        LogFilter {
            text: &self.text,
            since: &self.since,
            until: &self.until,
        }
    }
}

/// Converts a time to the stored format, which sorts as text.
fn time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match String::deserialize(deserializer)?.parse::<jiff::Timestamp>() {
        Ok(time) => Ok(Time::from(time).to_string()),
        Err(_) => Err(serde::de::Error::custom(
            "expected a time such as 2026-01-31T08:00:00Z",
        )),
    }
}
