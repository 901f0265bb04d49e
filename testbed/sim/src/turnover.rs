//! A burst of short-lived containers on one host, which tests the quarantine.
//!
//! A node allocates released addresses last, even after their quarantine. The random workload
//! therefore almost never needs one, whereas this burst releases more than a node sets aside.

use crate::{
    host::pick_present,
    simulation::{Fault, Simulation},
    workload::TURNOVER_NETWORK,
};

/// More than the addresses that one of five nodes sets aside in a /24, plus its reserve.
const CONTAINERS: usize = 48;

impl Simulation {
    pub(crate) fn run_turnover(&mut self) -> Result<(), Fault> {
        self.users.create_network(&mut self.hosts, &mut self.world, TURNOVER_NETWORK);
        self.replicate()?;
        let index = pick_present(&self.hosts, &mut self.world);
        for _ in 0..CONTAINERS {
            self.world.audit.latest = None;
            self.users.run_on(&mut self.hosts[index], &mut self.world, TURNOVER_NETWORK, None);
            let lifetime = self.world.millis(100, 300);
            self.pass(lifetime)?;
            if let Some(endpoint) = self.world.audit.latest {
                self.users.detach(&mut self.hosts, &mut self.world, endpoint);
            }
        }
        self.settle()
    }
}
