//! Conversions between the ports of a policy and ranges.

use std::num::NonZeroU16;

use super::{Policy, PolicyPort};
use crate::{PortRange, PortSpan};

impl Policy {
    /// Returns the ports for output: one by one if there are few, and otherwise as ranges.
    #[doc(hidden)]
    pub fn listed_ports(&self) -> Vec<PortRange> {
        if self.has_ranges() || self.ports.len() > Self::MAX_PORTS {
            self.port_ranges()
        } else {
            self.ports.iter().copied().map(PortRange::from).collect()
        }
    }

    /// Iterates over the ports at which the policy starts or stops matching.
    #[doc(hidden)]
    pub fn port_edges(&self) -> impl Iterator<Item = PolicyPort> + use<> {
        self.port_ranges().into_iter().flat_map(|range| {
            let (first, last) = range.ends();
            let after = last.port.checked_add(1).map(|port| PolicyPort { port, ..last });
            [first].into_iter().chain(after)
        })
    }
}

impl PortRange {
    /// Returns the range from `first` to `last`, with the protocol of `first`.
    #[doc(hidden)]
    pub fn between(first: PolicyPort, last: PolicyPort) -> Self {
        Self::new(first.protocol, PortSpan { first: first.port, last: last.port })
    }

    /// Returns the first and the last port.
    #[doc(hidden)]
    pub fn ends(&self) -> (PolicyPort, PolicyPort) {
        let (protocol, PortSpan { first, last }) = (self.protocol(), self.span());
        (PolicyPort { protocol, port: first }, PolicyPort { protocol, port: last })
    }

    #[doc(hidden)]
    pub fn contains(&self, port: PolicyPort) -> bool {
        let (first, last) = self.ends();
        (first..=last).contains(&port)
    }

    #[doc(hidden)]
    pub fn ports(self) -> impl Iterator<Item = PolicyPort> {
        let numbers = self.span().numbers().filter_map(NonZeroU16::new);
        numbers.map(move |port| PolicyPort { protocol: self.protocol(), port })
    }

    /// Sorts `ranges`, and joins those that overlap or touch.
    #[doc(hidden)]
    pub fn merged(ranges: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut all = Vec::from_iter(ranges);
        all.sort();
        all.dedup_by(|next, kept| {
            let ((first, end), (start, last)) = (kept.ends(), next.ends());
            let joins = start.protocol == end.protocol && start.port <= end.port.saturating_add(1);
            if joins {
                *kept = Self::between(first, last.max(end));
            }
            joins
        });
        all
    }
}

#[doc(hidden)]
impl From<PolicyPort> for PortRange {
    fn from(port: PolicyPort) -> Self {
        Self::between(port, port)
    }
}
