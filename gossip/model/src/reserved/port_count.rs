//! The number of ports in a [`Publication`], which its list of clients holds in memory.

use crate::Publication;

impl Publication {
    /// Returns the number of host ports.
    #[doc(hidden)]
    pub fn count(&self) -> u16 {
        self.allow_from.further_ports.min(u16::MAX - self.port.max(self.target).get()) + 1
    }

    /// Returns the publication with `count` ports, or with as many as exist below 65536.
    #[doc(hidden)]
    #[must_use]
    pub fn with_count(mut self, count: u16) -> Self {
        self.allow_from.further_ports = count.saturating_sub(1);
        self.allow_from.further_ports = self.count() - 1;
        self
    }
}
