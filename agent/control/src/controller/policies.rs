//! Adds and removes network policies.

#[cfg(test)]
mod tests;

use std::{borrow::Cow, collections::BTreeSet, sync::Arc};

use weft_model::{Label, Network, NetworkId, Policy, PolicyRecord, PolicyTarget, Revision};
use weft_shell::command;

use super::Controller;
use crate::{
    binding::{Names, may_bind, stored_policy},
    limits::{MAX_LEARNING_SECONDS, MAX_POLICIES},
    policies::{definition as policy_definition, effect::Judge},
    records::merge::{Edit, merge},
    refusal::Refusal,
    request::{Planned, PolicyFields},
};

impl Controller {
    /// Adds a policy and returns its name. The name is a hash of the content, so adding the same
    /// policy again creates no duplicate.
    pub(super) fn add_policy(
        &mut self,
        network: &str,
        request: &PolicyFields,
        owner: Option<&Label>,
    ) -> Result<Label, Refusal> {
        let network = self.policy_network(network)?;
        let known = self.known_policies(network.id);
        let request = bind_policy(request, &known, &Names::of(&self.cache.cluster, &network))?;
        let (name, policy) = self.define_policy(&network, &request, owner)?;
        self.admit_policies(&network, &[(name.clone(), policy.clone())], Planned::default())?;
        self.store_policy(&network, name.clone(), policy);
        Ok(name)
    }

    /// Adds policies in order until one is refused, and returns the number added. Fails if that is
    /// none. The policies are judged by the result of the `later` changes.
    pub(super) fn add_policies(
        &mut self,
        network: &str,
        requests: &[PolicyFields],
        owner: &Label,
        later: Planned,
    ) -> Result<usize, Refusal> {
        let network = self.policy_network(network)?;
        let known = self.known_policies(network.id);
        let names = Names::of(&self.cache.cluster, &network);
        let mut defined = Vec::new();
        for request in requests {
            let bound = bind_policy(request, &known, &names);
            match bound.and_then(|request| self.define_policy(&network, &request, Some(owner))) {
                Ok(named) => defined.push(named),
                Err(refusal) if defined.is_empty() => return Err(refusal),
                Err(_) => break,
            }
        }

        let admitted = self.admit_policies(&network, &defined, later)?;
        for (name, policy) in defined.into_iter().take(admitted) {
            self.store_policy(&network, name, policy);
        }
        Ok(admitted)
    }

    /// Validates `request` by itself, and returns the policy with its name.
    fn define_policy(
        &self,
        network: &Network,
        request: &PolicyFields,
        owner: Option<&Label>,
    ) -> Result<(Label, Policy), Refusal> {
        let policy = policy_definition::checked(request, network)?;
        if let PolicyTarget::Learning { until } = policy.target
            && !(1..=MAX_LEARNING_SECONDS).contains(&until.saturating_sub(self.now.unix))
        {
            let why = "learning must end in the future, and within 7 days";
            return Err(Refusal::field("learn_until", why.to_owned()));
        }
        Ok((name_of(network, &policy, owner)?, policy))
    }

    /// Returns how many of the leading `policies` can join the network, or the reason why the first
    /// cannot.
    fn admit_policies(
        &self,
        network: &Network,
        policies: &[(Label, Policy)],
        mut planned: Planned,
    ) -> Result<usize, Refusal> {
        planned.on(network.id).added.extend(policies.iter().map(|(_, policy)| policy.clone()));
        let stored = self.known_policies(network.id);
        let judge =
            Judge::with_stored(&self.cache.cluster, network, stored.iter().copied(), &planned);

        let mut known: Vec<&Policy> = stored.iter().map(|(_, policy)| *policy).collect();
        let mut new_names = BTreeSet::new();
        for (index, (name, policy)) in policies.iter().enumerate() {
            let is_new = !self.has_policy(network, name) && new_names.insert(name);
            let has_room = self.check_room(network, policy, is_new, &known);
            if let Err(refusal) = has_room.and_then(|()| judge.check(policy)) {
                return if index == 0 { Err(refusal) } else { Ok(index) };
            }
            if is_new {
                known.push(policy);
            }
        }
        Ok(policies.len())
    }

    /// Checks that `policy` fits beside the network's `known` policies.
    fn check_room(
        &self,
        network: &Network,
        policy: &Policy,
        is_new: bool,
        known: &[&Policy],
    ) -> Result<(), Refusal> {
        if is_new && known.len() >= MAX_POLICIES {
            return Err(Refusal::conflict(
                "network",
                format!(
                    "cannot add policy: network {} has reached the limit of {MAX_POLICIES} \
                     policies; remove some with `{}`, or combine several ports in one policy",
                    network.name,
                    command!("weft policy rm {} POLICY", network.name)
                ),
            ));
        }
        self.check_policy_fits(network, policy, known)
    }

    fn store_policy(&mut self, network: &Network, name: Label, policy: Policy) {
        tracing::info!(policy = %name, network = %network.name, "policy added");
        self.write_policy(network, name, Edit::new(Revision::Defined(policy)));
    }

    pub(super) fn remove_policy(&mut self, network: &str, name: &Label) -> Result<(), Refusal> {
        let network = self.policy_network(network)?;
        if !self.has_policy(&network, name) {
            if self.was_ended_by_file(&network, name) {
                return Ok(());
            }
            return Err(Refusal::missing(format!(
                "policy {name} not found in network {}; list policies with `{}`",
                network.name,
                command!("weft policy ls {}", network.name)
            )));
        }

        tracing::info!(policy = %name, network = %network.name, "policy removed");
        self.write_policy(&network, name.clone(), Edit::new(Revision::Removed));
        Ok(())
    }

    /// Returns whether applying a file has removed the policy `name`, and it has not been added again
    /// since.
    fn was_ended_by_file(&self, network: &Network, name: &Label) -> bool {
        let Some(mark) = self.policy_record(network, &end_mark(name)) else { return false };
        match self.policy_record(network, name) {
            Some(policy) => mark.revision >= policy.revision,
            None => true,
        }
    }

    /// Records that `weft apply` has removed the policy `name`, so that a later request to remove
    /// it succeeds on every host. Scripts often remove an audit policy after applying the file that
    /// was suggested from it, and must not fail then.
    ///
    /// The note is stored as the tombstone of a policy with a derived name, which gossip replicates
    /// like any other.
    pub(super) fn note_ended(&mut self, network: &str, name: &Label) -> Result<(), Refusal> {
        let network = self.policy_network(network)?;
        let removed =
            self.policy_record(&network, name).filter(|record| record.defined().is_none());
        let Some(revision) = removed.map(|record| record.revision) else {
            return Err(Refusal::missing(format!(
                "network {} has no removed policy {name}",
                network.name
            )));
        };

        let mark = end_mark(name);
        let me = self.config.host.me;
        let before = self.policy_record(&network, &mark);
        let record =
            Edit::new(Revision::Removed).apply(mark.clone(), before.as_deref(), me, revision);
        self.store.state_mut().policies.entry(network.id).or_default().insert(mark, record);
        Ok(())
    }

    /// Returns the stored learning policies that have expired. Every host that uses a network
    /// stores its policies, so they expire even if the node that added them is gone.
    pub(super) fn expired_learning(&self) -> Vec<(Arc<Network>, Label)> {
        // The names of learning policies start with `learn`, so skip all names that sort before it.
        let first = Label::standing_for("learn");
        let now = self.now.unix;
        let mut expired = Vec::new();
        for (id, records) in &self.state().policies {
            let Some(network) = self.cache.cluster.network(*id) else { continue };
            let due = records.range(&first..).filter(|(name, record)| {
                record.defined().is_some() && Policy::expiry(name).is_some_and(|at| at <= now)
            });
            expired.extend(due.map(|(name, _)| (Arc::clone(network), name.clone())));
        }
        expired
    }

    /// Removes the learning policies that have expired. The kernel stops applying such a policy by
    /// itself, but DNS keeps resolving unlisted names until the policy is removed.
    pub(super) fn expire_learning(&mut self) {
        for (network, name) in self.expired_learning() {
            tracing::info!(policy = %name, network = %network.name, "learning policy expired");
            self.write_policy(&network, name, Edit::new(Revision::Removed));
        }
    }

    /// Looks up a network, and fails if its driver does not support policies.
    fn policy_network(&self, text: &str) -> Result<Arc<Network>, Refusal> {
        let network = crate::cluster::lookup::network(&self.cache.cluster, text)
            .map_err(|refusal| Refusal { field: Some("network"), ..refusal })?;
        policy_definition::check_driver(network)?;
        Ok(Arc::clone(network))
    }

    /// Returns the policies of `network`, including local writes that are not published yet.
    fn known_policies(&self, network: NetworkId) -> Vec<(&Label, &Policy)> {
        let stored = self.state().policies.get(&network);
        let received = self.cache.cluster.policy_records(network);
        let received = received
            .filter(|record| stored.is_none_or(|by_name| !by_name.contains_key(&record.name)));
        let records = stored.into_iter().flat_map(|by_name| by_name.values()).chain(received);
        records.filter_map(|record| Some((&record.name, record.defined()?))).collect()
    }

    fn has_policy(&self, network: &Network, name: &Label) -> bool {
        self.policy_record(network, name).is_some_and(|record| record.defined().is_some())
    }

    /// Returns the latest revision of a policy, including a local write that is not published yet.
    pub(super) fn policy_record(
        &self,
        network: &Network,
        name: &Label,
    ) -> Option<Cow<'_, PolicyRecord>> {
        let received = self.cache.cluster.policy_record(network.id, name);
        let written = self.state().policies.get(&network.id).and_then(|by_name| by_name.get(name));
        merge(network.id, received.into_iter().chain(written))
    }

    pub(super) fn write_policy(&mut self, network: &Network, name: Label, edit: Edit<Policy>) {
        let before = self.policy_record(network, &name);
        let record =
            edit.apply(name.clone(), before.as_deref(), self.config.host.me, self.now.unix);
        let policies = &mut self.store.state_mut().policies;
        policies.entry(network.id).or_default().insert(name, record);
    }
}

/// Returns `request` with the selectors that it means beside the network's `known` policies.
fn bind_policy<'r>(
    request: &'r PolicyFields,
    known: &[(&Label, &Policy)],
    names: &Names<'_>,
) -> Result<Cow<'r, PolicyFields>, Refusal> {
    if !may_bind(request) {
        return Ok(Cow::Borrowed(request));
    }
    match stored_policy(request, known.iter().map(|(_, policy)| *policy))? {
        Some(stored) => Ok(Cow::Owned(stored)),
        None => names.new_policy(request).map(Cow::Owned),
    }
}

/// Returns the name of the tombstone which records that a file has removed `policy`.
fn end_mark(policy: &Label) -> Label {
    Label::standing_for(&format!("ended-{policy}"))
}

/// Derives a policy's name: its action, eight hex digits of a hash of the network id and the policy,
/// and its owner. A learning policy has its [expiry](Policy::expiry) in place of an owner.
fn name_of(network: &Network, policy: &Policy, owner: Option<&Label>) -> Result<Label, Refusal> {
    if owner.is_some_and(|owner| owner.as_str().len() > Policy::MAX_OWNER_LEN) {
        let limit = Policy::MAX_OWNER_LEN;
        return Err(Refusal::field(
            "owner",
            format!("the owner is longer than {limit} characters"),
        ));
    }

    let text = serde_json::to_vec(policy).expect("a policy serialises to JSON");
    let digest = network.id.digest(&text);
    let digits: String = digest.iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    let owner = owner.map_or_default(|owner| format!("-{owner}"));
    let name = match policy.target {
        PolicyTarget::Learning { until } => format!("learn-{digits}-until-{until}"),
        PolicyTarget::Containers(_) | PolicyTarget::Outside(_) => {
            format!("{}-{digits}{owner}", policy.action.as_str())
        }
    };
    Ok(name.parse().expect("the action, hex digits and owner form a valid label"))
}
