//! Decides what a bare name, such as `web`, means in a request.
//!
//! A stored bare name matches in every project, so a later project's `web` would inherit whatever
//! was granted to the first. A new allow policy or service is therefore *bound* to the one project
//! that has the name, and is stored as `web.shop`. The rule has two steps:
//!
//! 1. If a stored object has the name, bare or bound, the request means that object. Nothing is ever
//!    rebound, so a repeated request changes nothing, whichever containers exist by then.
//! 2. Otherwise the containers that have the name decide. Several projects are an error. The name
//!    stays bare if no container has it, if it has no qualified form, or if the operator has given
//!    it to all of them with the label `weft.service`.
//!
//! A deny policy is never bound, because it is safe to apply it to later projects.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;

use weft_model::{
    DnsName, Endpoint, Label, Labels, NO_PROJECT, Network, NetworkId, Pending, Policy,
    PolicyAction, QualifiedName, Selector, one_off_label, project_labels, project_name, project_of,
};

use crate::{
    cluster::Cluster,
    refusal::Refusal,
    request::{Description, PolicyFields, SERVICE_LABEL},
};

/// The containers and declared services of one network, against which names are bound.
pub(crate) struct Names<'a> {
    pub(crate) network: &'a Label,
    pub(crate) containers: Vec<Container<'a>>,
    pub(crate) services: BTreeSet<&'a Label>,
}

/// The names and labels of a container.
#[derive(Clone, Copy)]
pub(crate) struct Container<'a> {
    name: &'a Label,
    aliases: &'a [DnsName],
    service: Option<&'a Label>,
    labels: &'a Labels,
}

/// The projects that have a bare name, in the order of their first containers. The containers
/// outside any project count as one project.
pub(crate) struct Holders<Form> {
    pub(crate) projects: Vec<Holder<Form>>,
    /// Whether every container has the name from the label `weft.service`.
    is_labelled: bool,
}

/// A project that has a bare name.
pub(crate) struct Holder<Form> {
    /// `None` outside any project.
    pub(crate) project: Option<String>,
    /// The form of the name that matches only in this project, if there is one.
    pub(crate) form: Option<Form>,
}

impl<'a> Names<'a> {
    pub(crate) fn of(cluster: &'a Cluster, network: &'a Network) -> Self {
        let services = cluster.declared_names(network.id).collect();
        Self { services, ..Self::of_containers(cluster, network) }
    }

    /// Like [`of`](Self::of), without the services. Only selectors depend on those.
    pub(crate) fn of_containers(cluster: &'a Cluster, network: &'a Network) -> Self {
        let endpoints = cluster.endpoints(network.id);
        Self {
            network: &network.name,
            containers: endpoints.map(|placed| placed.endpoint.into()).collect(),
            services: BTreeSet::new(),
        }
    }

    /// Returns the declared services that are `name`, or a bound form of it.
    pub(crate) fn declared_forms(&self, name: &Label) -> Vec<&'a Label> {
        service_forms(name, self.services.range::<Label, _>(name..).copied())
    }

    /// Returns the record name for a new service `name`.
    pub(crate) fn new_service(&self, name: &Label) -> Result<Label, Refusal> {
        let holders = self.of_service(name);
        if holders.is_ambiguous() {
            return Err(Refusal::conflict("name", self.ambiguity(name, &holders)));
        }
        let bound = holders.only_form().and_then(QualifiedName::record_name);
        Ok(bound.unwrap_or_else(|| name.clone()))
    }

    /// Returns the form in which to store a new `policy`.
    pub(crate) fn new_policy(&self, policy: &PolicyFields) -> Result<PolicyFields, Refusal> {
        let mut bound = policy.clone();
        if policy.action == PolicyAction::Allow {
            bound.from = self.new_selector("from", &policy.from)?;
            bound.to = self.new_selector("to", &policy.to)?;
        }
        Ok(bound)
    }

    fn new_selector(&self, field: &'static str, given: &Selector) -> Result<Selector, Refusal> {
        let holders = self.of_selector(given);
        if let Some(name) = &given.name
            && holders.is_ambiguous()
        {
            let ambiguity = self.ambiguity(name, &holders);
            let everywhere = in_all_projects(name);
            let message = format!("{ambiguity}, or {everywhere} for every Compose project");
            return Err(Refusal::conflict(field, message));
        }
        Ok(holders.only_form().unwrap_or(given).clone())
    }

    /// Returns the projects that would have backends in a service `name`. There are none if the name
    /// is not bare.
    pub(crate) fn of_service(&self, name: &Label) -> Holders<QualifiedName> {
        let is_bare = QualifiedName::of_record(name).is_none();
        let backends = self.containers.iter().filter(|container| {
            is_bare && container.backs(name) && one_off_label(container.labels) != Some(true)
        });
        Holders::of(name, backends, |container| {
            container.qualified(name).filter(|qualified| qualified.record_name().is_some())
        })
    }

    /// Returns the projects in which `selector` matches. There are none unless it has a bare name.
    pub(crate) fn of_selector(&self, selector: &Selector) -> Holders<Selector> {
        let Some(name) = bare_name(selector) else {
            return Holders { projects: Vec::new(), is_labelled: true };
        };

        // A selector matches an alias only through a declared service.
        let is_declared = !self.declared_forms(name).is_empty();
        let selected = self.containers.iter().filter(|container| {
            let is_named = container.name == name
                || container.service == Some(name)
                || (is_declared && container.backs(name));
            is_named && includes(container.labels, &selector.labels)
        });

        Holders::of(name, selected, |container| {
            let mut bound = selector.clone();
            if project_of(container.labels).is_some() {
                // Do not bind to one run of a periodic Nomad job, which has no qualified name.
                container.qualified(name)?;
                bound.labels.extend(project_labels(container.labels));
            } else {
                let (key, value) = NO_PROJECT;
                bound.labels.insert(key.to_owned(), value.to_owned());
            }
            Some(bound)
        })
    }

    fn ambiguity<Form: ToString>(&self, name: &Label, holders: &Holders<Form>) -> String {
        let forms = holders.projects.iter().filter_map(|holder| holder.form.as_ref());
        let has_formless = holders.projects.iter().any(|holder| holder.form.is_none());
        format!(
            "several projects have the name {name} on network {}; use {}{}",
            self.network,
            choices(forms.map(ToString::to_string)),
            if has_formless { ", or rename the other containers" } else { "" }
        )
    }
}

impl Container<'_> {
    /// Returns whether the container would be a backend of a declared service `name`.
    fn backs(&self, name: &Label) -> bool {
        match self.service {
            Some(service) => service == name,
            None => {
                self.name == name
                    || self.aliases.iter().any(|alias| alias.as_str() == name.as_str())
            }
        }
    }

    fn qualified(&self, name: &Label) -> Option<QualifiedName> {
        QualifiedName::new(name, &project_of(self.labels)?)
    }
}

impl<'a> From<&'a Endpoint> for Container<'a> {
    fn from(Endpoint { name, aliases, service, labels, .. }: &'a Endpoint) -> Self {
        Self { name, aliases, service: service.as_ref(), labels }
    }
}

impl<'a> From<&'a Description> for Container<'a> {
    fn from(Description { name, aliases, service, labels }: &'a Description) -> Self {
        Self { name, aliases, service: service.as_ref(), labels }
    }
}

impl<Form> Holders<Form> {
    /// Groups `containers` by the form that `name` has in their project.
    fn of<'c, 'a: 'c>(
        name: &Label,
        containers: impl Iterator<Item = &'c Container<'a>>,
        form_in: impl Fn(&Container<'a>) -> Option<Form>,
    ) -> Self
    where
        Form: PartialEq,
    {
        let mut holders = Self { projects: Vec::new(), is_labelled: true };
        for container in containers {
            // Skip a container whose project is not known yet.
            if Pending::of(container.labels) == Some(Pending::All) {
                continue;
            }

            let label = container.labels.get(SERVICE_LABEL);
            holders.is_labelled &=
                label.is_some_and(|label| label.eq_ignore_ascii_case(name.as_str()));

            let form = form_in(container);
            if holders.projects.iter().all(|holder| holder.form != form) {
                holders.projects.push(Holder { project: project_name(container.labels), form });
            }
        }
        holders
    }

    /// Returns whether several projects have the name, and no label says that they should.
    pub(crate) fn is_ambiguous(&self) -> bool {
        self.projects.len() > 1 && !self.is_labelled
    }

    /// Returns the form to which the name is bound, or `None` if it is not bound.
    fn only_form(&self) -> Option<&Form> {
        match self.projects.as_slice() {
            [only] if !self.is_labelled => only.form.as_ref(),
            _ => None,
        }
    }
}

impl Cluster {
    /// Returns the record name of the declared service that `name` means, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if `name` is bare, and several projects have declared their own service with it.
    pub fn stored_service(
        &self,
        network: NetworkId,
        name: &Label,
    ) -> Result<Option<&Label>, Refusal> {
        stored_service(name, self.declared_forms(network, name))
    }

    /// Returns the declared services that are `name`, or a bound form of it.
    pub(crate) fn declared_forms(&self, network: NetworkId, name: &Label) -> Vec<&Label> {
        let mut forms = service_forms(name, self.service_names_from(network, name));
        forms.retain(|form| {
            self.service(network, form).is_some_and(|service| service.definition().is_some())
        });
        forms
    }

    fn declared_names(&self, network: NetworkId) -> impl Iterator<Item = &Label> {
        let declared = self.services(network).filter(|service| service.definition().is_some());
        declared.map(|service| service.name)
    }
}

/// Returns the one of the `stored` services that `name` means. A service with exactly that name
/// takes precedence.
pub(crate) fn stored_service<'a>(
    name: &Label,
    stored: impl IntoIterator<Item = &'a Label>,
) -> Result<Option<&'a Label>, Refusal> {
    let mut forms: Vec<_> = stored.into_iter().filter(|form| is_service_form(form, name)).collect();
    if forms.contains(&name) {
        forms.retain(|form| *form == name);
    }
    forms.sort();
    forms.dedup();

    match forms.as_slice() {
        [] => Ok(None),
        [only] => Ok(Some(*only)),
        several => {
            let choices = choices(several.iter().map(|form| form.as_service()));
            let message = format!("several projects have a service {name}; use {choices}");
            Err(Refusal::conflict("name", message))
        }
    }
}

/// Returns the record names that are `given`, or a bound form of it. `following` has the names from
/// `given` onwards, in order. Every form starts with `given`, so the search stops after those.
pub(crate) fn service_forms<'a>(
    given: &Label,
    following: impl Iterator<Item = &'a Label>,
) -> Vec<&'a Label> {
    following
        .take_while(|stored| stored.as_str().starts_with(given.as_str()))
        .filter(|stored| is_service_form(stored, given))
        .collect()
}

/// Returns whether `stored` is the record name `given`, or a bound form of it.
pub(crate) fn is_service_form(stored: &Label, given: &Label) -> bool {
    // Test the prefix first, because decoding a record name computes a hash.
    stored == given
        || (stored.as_str().starts_with(given.as_str())
            && QualifiedName::of_record(stored).is_some_and(|name| name.service == *given))
}

/// Returns the one `stored` policy that `given` means, if there is one. A policy with exactly the
/// given selectors takes precedence.
pub(crate) fn stored_policy<'a>(
    given: &PolicyFields,
    stored: impl IntoIterator<Item = &'a Policy>,
) -> Result<Option<PolicyFields>, Refusal> {
    let policy = given.to_policy();
    let mut forms: Vec<PolicyFields> = Vec::new();
    for other in stored.into_iter().filter(|other| is_policy_form(other, &policy)) {
        let form = PolicyFields::from(other);
        let has_same_selectors =
            |other: &PolicyFields| other.from == form.from && other.to == form.to;
        if has_same_selectors(given) {
            return Ok(Some(form));
        }
        if !forms.iter().any(has_same_selectors) {
            forms.push(form);
        }
    }

    if forms.len() > 1 {
        let differs_in_source = forms.iter().any(|form| form.from != forms[0].from);
        let field = if differs_in_source { "from" } else { "to" };
        let selectors = forms.iter().map(|form| {
            if differs_in_source { form.from.to_string() } else { form.to.to_string() }
        });
        let message = format!("several projects have this policy; use {}", choices(selectors));
        return Err(Refusal::conflict(field, message));
    }
    Ok(forms.pop())
}

/// Returns whether `stored` is the allow policy `given`, or a bound form of it.
pub(crate) fn is_policy_form(stored: &Policy, given: &Policy) -> bool {
    let has_same_target = || match (stored.to(), given.to()) {
        (Some(stored), Some(given)) => is_selector_form(stored, given),
        _ => stored.target == given.target,
    };
    stored.action == PolicyAction::Allow
        && given.action == PolicyAction::Allow
        && stored.is_readable()
        && is_selector_form(&stored.from, &given.from)
        && has_same_target()
        && stored.ports.merged() == given.ports.merged()
}

/// Returns whether `stored` is the selector `given`, or a bound form of it.
pub(crate) fn is_selector_form(stored: &Selector, given: &Selector) -> bool {
    if stored.name != given.name || bare_name(given).is_none() {
        return stored == given;
    }
    let mut bound = given.labels.clone();
    bound.extend(project_conditions(stored));
    bound == stored.labels
}

/// Returns whether `policy` is an allow policy with a bare name.
pub(crate) fn may_bind(policy: &PolicyFields) -> bool {
    let has_bare_name = bare_name(&policy.from).is_some() || bare_name(&policy.to).is_some();
    policy.action == PolicyAction::Allow && has_bare_name
}

/// Returns the name in `selector`, unless the selector also limits it to a project.
fn bare_name(selector: &Selector) -> Option<&Label> {
    selector.name.as_ref().filter(|_| project_conditions(selector).is_empty())
}

/// Returns the labels that limit `selector` to one project, or to the containers outside any.
fn project_conditions(selector: &Selector) -> Labels {
    let mut conditions = project_labels(&selector.labels);
    let (key, value) = NO_PROJECT;
    if selector.labels.get(key).is_some_and(|actual| actual == value) {
        conditions.insert(key.to_owned(), value.to_owned());
    }
    conditions
}

/// Returns the selector of the service `name` in every Compose project.
pub(crate) fn in_all_projects(name: &Label) -> String {
    format!("com.docker.compose.service={name}")
}

fn includes(labels: &Labels, required: &Labels) -> bool {
    required.iter().all(|(key, value)| labels.get(key) == Some(value))
}

fn choices(forms: impl Iterator<Item = String>) -> String {
    let mut forms: Vec<_> = forms.collect();
    forms.sort();
    forms.dedup();
    forms.join(" or ")
}
