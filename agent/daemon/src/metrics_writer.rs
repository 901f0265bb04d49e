//! Encodes Prometheus metric families for the subsystems that own counters.

mod totals;

use std::{
    fmt::{self, Write as _},
    sync::{Mutex, PoisonError},
};

use prometheus_client::{
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::Unit,
};

pub(crate) use self::totals::Totals;

pub(crate) const NO_LABELS: [(&str, String); 0] = [];

/// Encodes metric families, keeping counters monotonic through [`Totals`].
pub(crate) struct Writer<'a, 'b> {
    pub(crate) encoder: &'a mut DescriptorEncoder<'b>,
    pub(crate) totals: &'a Mutex<Totals>,
}

impl Writer<'_, '_> {
    pub(crate) fn gauge(&mut self, name: &str, help: &str, value: impl Number) -> fmt::Result {
        self.gauges(name, help, [(NO_LABELS, value)])
    }

    pub(crate) fn gauges<const L: usize, N: Number>(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = ([(&'static str, String); L], N)>,
    ) -> fmt::Result {
        let rows = rows.into_iter().map(|(labels, n)| (labels, ConstGauge::new(n.signed())));
        self.family(name, help, MetricType::Gauge, rows)
    }

    pub(crate) fn float_gauges<const L: usize>(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = ([(&'static str, String); L], f64)>,
    ) -> fmt::Result {
        let rows = rows.into_iter().map(|(labels, value)| (labels, ConstGauge::new(value)));
        self.family(name, help, MetricType::Gauge, rows)
    }

    pub(crate) fn counters<const L: usize>(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = ([(&'static str, String); L], u64)>,
    ) -> fmt::Result {
        let mut totals = self.totals.lock().unwrap_or_else(PoisonError::into_inner);
        let mut counters = Vec::new();
        for (labels, raw) in rows {
            let total = totals.total(series_key(name, &labels), raw);
            counters.push((labels, ConstCounter::new(total)));
        }
        drop(totals);

        self.family(name, help, MetricType::Counter, counters)
    }

    fn family<const L: usize>(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        rows: impl IntoIterator<Item = ([(&'static str, String); L], impl EncodeMetric)>,
    ) -> fmt::Result {
        let no_unit: Option<&Unit> = None;
        let mut encoder = self.encoder.encode_descriptor(name, help, no_unit, kind)?;
        for (labels, metric) in rows {
            metric.encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

/// Returns the key that identifies one series in the [`Totals`].
fn series_key(name: &str, labels: &[(&str, String)]) -> String {
    let mut key = name.to_owned();
    for (label, value) in labels {
        let _ = write!(key, "\n{label}={value}");
    }
    key
}

/// An integer type that can be converted to a gauge value, saturating at `i64::MAX`.
pub(crate) trait Number {
    fn signed(self) -> i64;
}

impl Number for i64 {
    fn signed(self) -> i64 {
        self
    }
}

impl Number for u64 {
    fn signed(self) -> i64 {
        i64::try_from(self).unwrap_or(i64::MAX)
    }
}

impl Number for usize {
    fn signed(self) -> i64 {
        i64::try_from(self).unwrap_or(i64::MAX)
    }
}
