//! The flows that this host has recorded.

use weft_api::types::{FlowReport, Observations};
use weft_control::refusal::Refusal;

use super::Report;
use crate::observe::flows::{FlowFilter, FlowQuery, judged};

impl Report {
    /// Returns the flows that this host has recorded.
    ///
    /// # Errors
    ///
    /// Fails if the filter names an unknown network.
    pub async fn flows(&self, filter: &FlowFilter) -> Result<FlowReport, Refusal> {
        self.observations(&filter.into()).await.map(FlowReport::from)
    }

    /// Like [`flows`](Self::flows), with the fields that [`FlowReport`] lacks.
    pub(crate) async fn observations(&self, query: &FlowQuery) -> Result<Observations, Refusal> {
        let report = self.recorder.unjudged(query).await?;
        Ok(judged(self.snapshot(), report).await)
    }
}
