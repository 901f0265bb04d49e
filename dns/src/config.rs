//! Settings of the DNS server, which the agent passes in at startup.

use std::time::Duration;

use crate::{limiter::Share, upstream::UpstreamLimits};

/// DNS server configuration.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Config {
    /// TTL of local answers, rounded down to whole seconds.
    pub ttl: Duration,
    pub upstream: UpstreamLimits,
    pub tcp: TcpLimits,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(5),
            upstream: UpstreamLimits::default(),
            tcp: TcpLimits::default(),
        }
    }
}

/// Resource limits for TCP clients.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TcpLimits {
    pub connections: Share,
    /// Maximum number of pending queries per connection. At the limit, reading pauses until a query
    /// completes.
    pub pipelined: usize,
    /// Timeout for receiving a complete query on an idle connection, and for writing an answer.
    pub idle: Duration,
}

impl Default for TcpLimits {
    fn default() -> Self {
        Self {
            connections: Share { per_port: 32, waiting: 480, total: 1024 },
            pipelined: 16,
            idle: Duration::from_secs(10),
        }
    }
}
