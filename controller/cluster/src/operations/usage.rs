//! The report of what the tenants use, for the API and the metrics.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::Date;
use stor_api::objects::{Usage, UsageDetail, UsageQuery};
use stor_catalogue::outcome::Kind;
use stor_catalogue::{tenant, usage};

use super::{Explanation, OperationError, Result};
use crate::cluster::ReadView;

/// Returns the rows that the caller may see, sorted by tenant, class and namespace.
pub async fn report(view: &mut ReadView, query: &UsageQuery) -> Result<Vec<Usage>> {
    let (month, seconds) = match &query.month {
        Some(text) => recorded_month(view, text).await?,
        None => (usage::month_of(Timestamp::now()), None),
    };
    let tenants = tenant::all(view.rows()).await?.into_iter();
    let tenants = tenants.filter(|one| view.may_see(Some(&one.spec.name)));
    let ids: BTreeMap<String, String> = tenants.map(|one| (one.spec.name, one.id)).collect();
    let mut sums: BTreeMap<usage::Key, Usage> = BTreeMap::new();
    for row in usage::report(view.rows(), &month, seconds.is_some()).await? {
        let tenant_deleted = ids.get(&row.tenant) != Some(&row.tenant_id);
        if tenant_deleted && view.tenant().is_some()
            || query.tenant.as_ref().is_some_and(|name| *name != row.tenant)
        {
            continue;
        }
        let shown = |text, detail| {
            if query.by.is_none_or(|by| by == detail) {
                text
            } else {
                String::new()
            }
        };
        let key = [
            row.tenant,
            row.tenant_id,
            shown(row.class, UsageDetail::Class),
            shown(row.namespace, UsageDetail::Namespace),
        ];
        let sum = sums
            .entry(key)
            .or_insert_with_key(|[tenant, _, class, namespace]| Usage {
                month: month.clone(),
                tenant: tenant.clone(),
                tenant_deleted,
                class: class.clone(),
                namespace: namespace.clone(),
                seconds,
                ..Usage::default()
            });
        for (sum, amount) in [
            (&mut sum.provisioned_bytes, row.provisioned),
            (&mut sum.used_bytes, row.used),
            (&mut sum.snapshot_bytes, row.snapshots),
            (&mut sum.backup_bytes, row.backups),
            (&mut sum.reads, row.reads),
            (&mut sum.read_bytes, row.read_bytes),
            (&mut sum.writes, row.writes),
            (&mut sum.written_bytes, row.written_bytes),
        ] {
            *sum = sum.saturating_add(amount);
        }
    }
    match &query.tenant {
        Some(name) if sums.is_empty() && !ids.contains_key(name) => {
            Err(OperationError::not_found(Kind::Tenant, name))
        }
        _ => Ok(sums.into_values().collect()),
    }
}

/// The month as it is stored, and the seconds that it covers. A month without a record is an error, because an empty
/// report would look like one without usage.
async fn recorded_month(view: &mut ReadView, text: &str) -> Result<(String, Option<u64>)> {
    let first = Date::strptime("%Y-%m-%d", format!("{}-01", text.trim()));
    let first = first
        .map_err(|_| OperationError::invalid("the month must have the form YYYY-MM, such as 2027-01"))?;
    let month = first.strftime("%Y-%m").to_string();
    let recorded: BTreeMap<String, u64> = usage::months(view.rows()).await?.into_iter().collect();
    if let Some(seconds) = recorded.get(&month) {
        return Ok((month, Some(*seconds)));
    }
    let remedy = match recorded.keys().next().zip(recorded.keys().last()) {
        Some((first, last)) => format!("choose a month from {first} to {last}"),
        None => "the record begins a minute after the first tenant is created".to_owned(),
    };
    Err(OperationError::Malformed(Explanation::boxed(
        format!("no usage is recorded for {month}"),
        "",
        remedy,
    )))
}
