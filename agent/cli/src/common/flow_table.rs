//! Groups observed flows into the rows of a table.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::{FlowEnd, FlowVerdict, Observations, ObservedFlow, Queries};
use weft_host::container::labels::readable;
use weft_model::CollectTree as _;

use super::{duration::rounded, output};

pub(crate) const HEADINGS: [&str; 9] =
    ["NETWORK", "SOURCE", "DESTINATION", "PORT", "VERDICT", "POLICY", "COUNT", "OPEN", "LAST SEEN"];
const ADDRESS_LOOKUP: &str = "dns";

/// The cells that identify a row, up to the policy.
pub(crate) type Subject = [String; 6];
pub(crate) type Row = [String; HEADINGS.len()];

/// The sum of the flows in one row.
struct Total {
    count: u64,
    open: u64,
    /// The idle time and the verdict of the latest flow.
    latest: (u64, FlowVerdict),
}

/// Returns one row for each source, destination, port and current verdict.
pub(crate) fn rows(report: &Observations, by_container: bool) -> BTreeMap<Subject, Row> {
    let name = |end: &FlowEnd, group: Option<&String>| {
        let own = || end.name.as_ref().map_or_else(|| end.address.to_string(), ToString::to_string);
        group.filter(|_| !by_container).map_or_else(own, |group| readable(group))
    };
    let of_flow = |observed: &ObservedFlow| {
        let ObservedFlow { flow, source_selector, destination_selector, domain, .. } = observed;
        let policy = observed.current_verdict.map_or(&flow.policy, |_| &observed.current_policy);
        let subject = [
            flow.network.to_string(),
            name(&flow.source, source_selector.as_ref()),
            name(&flow.destination, destination_selector.as_ref().or(domain.as_ref())),
            observed.port(),
            observed.verdict_now().as_str().to_owned(),
            output::list(policy),
        ];
        let latest = (flow.idle_seconds, flow.verdict);
        (subject, Total { count: flow.count, open: observed.open, latest })
    };
    let of_queries = |queries: &Queries, then| {
        let subject = [
            queries.network.to_string(),
            name(&queries.source, queries.source_selector.as_ref()),
            queries.domain.clone(),
            record_types(queries),
            queries.current_verdict.unwrap_or(then).as_str().to_owned(),
            output::list(&queries.current_policy),
        ];
        (subject, Total { count: queries.count, open: 0, latest: (queries.idle_seconds, then) })
    };
    // A connection to a domain implies the lookup of its addresses.
    let connected = report.flows.iter().filter_map(|it| {
        Some((name(&it.flow.source, it.source_selector.as_ref()), it.domain.as_ref()?))
    });
    let connected: BTreeSet<_> = connected.collect_tree();
    let lookups = report.lookups.iter().filter(|it| {
        let pair = (name(&it.source, it.source_selector.as_ref()), &it.domain);
        record_types(it) != ADDRESS_LOOKUP || !connected.contains(&pair)
    });
    let lookups = lookups.map(|it| of_queries(it, FlowVerdict::Allowed));
    let refused = report.refused_names.iter().map(|it| of_queries(it, FlowVerdict::Denied));
    let mut totals: BTreeMap<Subject, Total> = BTreeMap::new();
    for (subject, more) in report.flows.iter().map(of_flow).chain(lookups).chain(refused) {
        let total = totals.entry(subject).or_insert(Total { count: 0, open: 0, ..more });
        total.count = total.count.saturating_add(more.count);
        total.open = total.open.saturating_add(more.open);
        total.latest = total.latest.min(more.latest);
    }
    totals
        .into_iter()
        .map(|(subject, total)| (subject.clone(), row(subject, &total)))
        .collect_tree()
}

/// Returns the port cell of a lookup, which names the record types other than addresses.
fn record_types(queries: &Queries) -> String {
    let others = queries.types.iter().filter(|it| !["A", "AAAA"].contains(&it.as_str()));
    match Vec::from_iter(others.map(String::as_str)).join(",") {
        types if types.is_empty() => ADDRESS_LOOKUP.to_owned(),
        types => format!("{types}/dns"),
    }
}

/// Completes a row. Its last cell has the verdict at the time, if that was another.
fn row([network, from, to, port, verdict, policy]: Subject, total: &Total) -> Row {
    let Total { count, open, latest: (idle, then) } = *total;
    let mut seen = if open > 0 { "now".to_owned() } else { format!("{} ago", rounded(idle)) };
    if then.as_str() != verdict {
        seen = format!("{seen} (was {})", then.as_str());
    }
    [network, from, to, port, verdict, policy, count.to_string(), open.to_string(), seen]
}
