//! Wakes the host's reconciler when the underlay interfaces or the routing rules may have changed.

use std::{future::pending, time::Duration};

use libc::NETLINK_ROUTE;
use tokio::time::{self, Instant};
use weft_model::Chain;

use crate::sys::{namespace::Namespace, netlink::Subscription};

/// A rate-limited subscription to the host's link, address and routing rule changes.
pub(crate) struct LinkChanges {
    /// `None` if subscribing failed. The periodic resync then finds the changes.
    subscription: Option<Subscription>,
    /// The time of the first change that has not been reported.
    since: Option<Instant>,
}

impl LinkChanges {
    /// Subscribes to changes in `host`. Must be called inside a tokio runtime.
    pub(crate) fn open(host: &Namespace) -> Self {
        let groups = [
            libc::RTNLGRP_LINK,
            libc::RTNLGRP_IPV4_IFADDR,
            libc::RTNLGRP_IPV6_IFADDR,
            libc::RTNLGRP_IPV4_RULE,
            libc::RTNLGRP_IPV6_RULE,
        ];
        let subscription = Subscription::open(host, NETLINK_ROUTE, &groups).inspect_err(|error| {
            tracing::warn!(error = %Chain(error), "failed to subscribe to interface changes");
        });
        Self { subscription: subscription.ok(), since: None }
    }

    /// Waits for a change, and then for [`DELAY`] so that further changes are batched. Uses
    /// [`SHORT_DELAY`] if the caller is waiting for a new uplink (`is_awaited`). Cancel-safe.
    pub(crate) async fn changed(&mut self, is_awaited: bool) {
        let Some(subscription) = &self.subscription else { return pending().await };
        if self.since.is_none() {
            subscription.next((), |_| Some(())).await;
        }
        let delay = if is_awaited { SHORT_DELAY } else { DELAY };
        time::sleep_until(*self.since.get_or_insert_with(Instant::now) + delay).await;
        self.since = None;
    }
}

/// The delay between a change and its report. It limits the rate of link dumps on a host where
/// containers start and stop continuously.
const DELAY: Duration = Duration::from_millis(500);
/// The delay while an uplink is awaited. It is short, so that the host has its route to a new
/// network before the first container starts.
const SHORT_DELAY: Duration = Duration::from_millis(20);
