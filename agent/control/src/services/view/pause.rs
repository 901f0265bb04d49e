//! Paused backends, which get new connections only while no other backend can take them.
//!
//! The kernel of a paused container still accepts connections, so they wait for the pause to end.
//! That is better than a refusal, and worse than any working backend.

use weft_model::reserved::container_state::is_paused_key;

use super::{Backend, ServiceView, backend_state::condition};
use crate::services::weight::weight;

impl<'a> ServiceView<'a> {
    pub(crate) fn is_paused(&self, backend: &Backend<'_>) -> bool {
        let member = self.cluster.member(backend.node);
        let condition = member.and_then(|member| condition(member, backend.endpoint));
        condition.is_some_and(|condition| condition.verdicts.keys().any(is_paused_key))
    }

    /// Returns whether `backend`, if it is ready, takes the connections of paused backends.
    pub(crate) fn replaces_paused(&self, backend: &Backend<'_>) -> bool {
        !self.is_paused(backend) && weight(backend.endpoint) > 0
    }

    /// Returns whether `backend` is paused, and a backend that `is_usable` selects replaces it.
    #[doc(hidden)]
    pub fn is_replaced(
        &self,
        backend: &Backend<'_>,
        is_usable: impl Fn(&Backend<'a>) -> bool,
    ) -> bool {
        self.is_paused(backend)
            && self.backends().any(|other| self.replaces_paused(&other) && is_usable(&other))
    }
}
