//! Publishes the VNIs that the host's firewall rules restrict to peers, so that no port is attached
//! to an unprotected network.

use std::collections::BTreeSet;

use tokio::sync::watch;
use weft_model::Vni;

/// The result of the last attempt to load the host's firewall rules.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Guard {
    pub(crate) vnis: BTreeSet<Vni>,
    /// Whether the host task has tried to load the rules at least once.
    pub(crate) tried: bool,
    /// The error from the last attempt, if it failed.
    pub(crate) error: Option<String>,
}

impl Guard {
    /// Waits until the host task has tried to load rules that cover `vni`, and returns the error if
    /// that failed. Without a VNI, waits for the first attempt.
    ///
    /// Cancel-safe.
    pub(crate) async fn wait_for_rules(
        guard: &watch::Receiver<Self>,
        vni: Option<Vni>,
    ) -> Option<String> {
        let ready = |guard: &Self| match vni {
            Some(vni) => guard.vnis.contains(&vni),
            None => guard.tried,
        };
        match guard.clone().wait_for(ready).await {
            Ok(guard) => guard.error.clone(),
            Err(_) => Some("the host firewall task has stopped".into()),
        }
    }
}
