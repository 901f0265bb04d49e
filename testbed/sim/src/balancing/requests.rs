//! Sends requests to the simulated agents, and waits for their results.

use std::time::Duration;

use weft_control::request::{Answer, Request, RequestId};

use crate::simulation::{Fault, Simulation};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

impl Simulation {
    /// Sends a request that must succeed.
    pub(super) fn perform(&mut self, host: usize, request: Request) -> Result<Answer, Fault> {
        let id = self.send(host, request);
        self.wait_for_success(host, id)
    }

    pub(super) fn send(&mut self, host: usize, request: Request) -> RequestId {
        self.hosts[host].ask(&mut self.world, request).expect("the agent is running")
    }

    pub(super) fn wait_for_success(&mut self, host: usize, id: RequestId) -> Result<Answer, Fault> {
        let what = format!("n{host} answers request {}", id.0);
        let answer = self.wait_for(&what, |sim| sim.users.other_answers.remove(&(host, id)))?;
        answer.map_err(|refusal| self.fault(format!("n{host} refused a request: {refusal}")))
    }

    /// Processes one event at a time until `probe` returns a value.
    pub(super) fn wait_for<T>(
        &mut self,
        what: &str,
        mut probe: impl FnMut(&mut Self) -> Option<T>,
    ) -> Result<T, Fault> {
        let deadline = self.world.now + REQUEST_TIMEOUT;
        loop {
            if let Some(value) = probe(self) {
                return Ok(value);
            }
            if !self.step(deadline)? {
                return Err(self.fault(format!("timed out waiting until {what}")));
            }
        }
    }
}
