//! Derives the short names that belong to this host's projects.

use std::sync::Arc;

use weft_model::{NodeId, reserved::project_list};
use weft_zone::{OwnedNames, ProjectList};

use crate::{
    cluster::Cluster,
    names::project_lists::{ProjectLists, decode},
    state::LocalState,
};

#[derive(Debug, Default)]
pub(super) struct OwnedProjection {
    pub(super) names: Arc<OwnedNames>,
    /// This host's stored project list, with its version.
    own: (Option<u64>, ProjectList),
    peers: ProjectLists,
}

impl OwnedProjection {
    /// Returns whether the names have changed.
    pub(super) fn update(
        &mut self,
        me: NodeId,
        cluster: &Cluster,
        state: &LocalState,
        has_new_endpoints: bool,
    ) -> bool {
        let parts = state.listings.get(&project_list::ENDPOINT).map_or(&[][..], Vec::as_slice);
        let version = parts.first().map(|part| part.version);
        let has_new_project_list = self.own.0 != version;
        if has_new_project_list {
            self.own = (version, decode(parts).unwrap_or_default());
        }
        let has_new_peers = self.peers.update(cluster.members().filter(|member| member.id != me));
        if !(has_new_endpoints || has_new_project_list || has_new_peers) {
            return false;
        }
        let local = state.endpoints.by_id.values().map(|local| &local.endpoint);
        let names = OwnedNames::new(&self.own.1, self.peers.iter().map(|it| it.1), local);
        let has_changed = *self.names != names;
        if has_changed {
            self.names = Arc::new(names);
        }
        has_changed
    }
}
