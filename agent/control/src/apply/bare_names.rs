//! [Binds](crate::binding) the bare names in a file, so that a plan compares the objects that they
//! mean.
//!
//! The file's own objects come first, because another file can have the same names for another
//! project. An object that the file also declares under its bound name does not count as such.
//! A bare name never takes its project from another named owner, and an edit never changes it.

use std::{collections::BTreeSet, mem};

use weft_model::{CollectTree as _, Label, Policy, PolicyAction, QualifiedName};

use super::{
    Current, DEFAULT_OWNER, Existing, Manifest, NetworkEntry, OWNER_LABEL, PolicyKey, Problem,
};
use crate::{
    binding::{
        Container, Names, is_policy_form, is_selector_form, may_bind, stored_policy, stored_service,
    },
    refusal::Refusal,
    request::PolicyFields,
};

/// Replaces each bare name in `manifest` with the form that it has, or will have, in the cluster.
///
/// # Errors
///
/// Fails if a name is ambiguous, or if two tables mean the same service.
pub(super) fn bind(manifest: &mut Manifest, current: &Current) -> Result<(), Vec<Problem>> {
    let owner = manifest.owner().to_owned();
    let mut problems = Vec::new();
    for entry in &mut manifest.networks {
        let name = &entry.request.name;
        if let Some(existing) = current.0.iter().find(|existing| existing.network.name == *name) {
            problems.extend(bind_services(entry, existing, &owner));
            problems.extend(bind_policies(entry, existing, &owner));
        }
        put_bare_forms_first(entry);
    }
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

fn bind_services(entry: &mut NetworkEntry, existing: &Existing, owner: &str) -> Vec<Problem> {
    let names = names(existing, &[]);
    let mut declared = service_names(entry);
    let own: BTreeSet<&Label> = existing
        .services
        .iter()
        .filter(|service| service.labels.get(OWNER_LABEL).is_some_and(|other| other == owner))
        .map(|service| &service.name)
        .collect_tree();

    let mut problems = Vec::new();
    for (place, service) in &mut entry.services {
        let given = &service.name;
        let mut own_forms = names.declared_forms(given);
        own_forms
            .retain(|name| own.contains(name) && (*name == given || !declared.contains(*name)));
        match meant_service(given, own_forms, existing, owner, &names) {
            Ok(meant) if meant == *given => {}
            Ok(meant) if declared.insert(meant.clone()) => service.name = meant,
            Ok(meant) => {
                let message = format!(
                    "{given} stands for service {}, which the file also declares; remove one \
                     table, or name another project",
                    meant.as_service()
                );
                problems.push(place.problem("name", message));
            }
            Err(refusal) => problems.push(place.problem("name", refusal)),
        }
    }
    problems
}

fn meant_service(
    given: &Label,
    own: Vec<&Label>,
    existing: &Existing,
    owner: &str,
    names: &Names<'_>,
) -> Result<Label, Refusal> {
    if let Some(own) = stored_service(given, own)? {
        return Ok(own.clone());
    }
    let Some(stored) = stored_service(given, names.declared_forms(given))? else {
        return names.new_service(given);
    };

    if stored != given
        && let Some(service) = existing.services.iter().find(|service| service.name == *stored)
        && let Some(other) = service.labels.get(OWNER_LABEL)
        && is_other_named_owner(other, owner)
    {
        let message = format!(
            "{given} would stand for service {} of owner {other}; write {given}.PROJECT",
            stored.as_service()
        );
        return Err(Refusal::conflict("name", message));
    }
    Ok(stored.clone())
}

fn is_other_named_owner(other: &str, owner: &str) -> bool {
    other != owner && other != DEFAULT_OWNER
}

/// A stored policy of the file's owner.
struct OwnPolicy {
    policy: Policy,
    key: PolicyKey,
    /// Whether the file has the policy with exactly these selectors.
    is_declared: bool,
}

fn bind_policies(entry: &mut NetworkEntry, existing: &Existing, owner: &str) -> Vec<Problem> {
    let services = Vec::from_iter(service_names(entry));
    let names = names(existing, &services);
    let declared: BTreeSet<_> =
        entry.policies.iter().map(|(_, policy)| PolicyKey::of(policy)).collect_tree();
    let stored: Vec<_> = existing.policies.iter().map(|(_, policy)| policy.to_policy()).collect();

    let mut own = Vec::new();
    let mut foreign = Vec::new();
    for (name, policy) in &existing.policies {
        if Policy::owner(name) == Some(owner) {
            let key = PolicyKey::of(policy);
            let is_declared = declared.contains(&key);
            own.push(OwnPolicy { policy: policy.to_policy(), key, is_declared });
        } else if Policy::owner(name).is_some_and(|other| is_other_named_owner(other, owner)) {
            foreign.push((name, PolicyKey::of(policy)));
        }
    }

    let mut problems = Vec::new();
    for (place, policy) in entry.policies.iter_mut().filter(|(_, policy)| may_bind(policy)) {
        match meant_policy(policy, &own, &foreign, &stored, &names) {
            Ok(meant) => *policy = meant,
            Err(refusal) => problems.push(place.problem(refusal.field.unwrap_or("from"), &refusal)),
        }
    }

    // Drop a policy that now equals an earlier one.
    let mut seen = BTreeSet::new();
    for (place, policy) in mem::take(&mut entry.policies) {
        if seen.insert(PolicyKey::of(&policy)) {
            entry.policies.push((place, policy));
        }
    }
    problems
}

/// `foreign` are the `stored` policies of other named owners.
fn meant_policy(
    given: &PolicyFields,
    own: &[OwnPolicy],
    foreign: &[(&Label, PolicyKey)],
    stored: &[Policy],
    names: &Names<'_>,
) -> Result<PolicyFields, Refusal> {
    let key = PolicyKey::of(given);
    let candidates = own.iter().filter(|own| own.key == key || !own.is_declared);
    if let Some(own) = stored_policy(given, candidates.map(|own| &own.policy))? {
        return Ok(own);
    }
    let meant = match stored_policy(given, stored)? {
        Some(stored) => stored,
        None => names.new_policy(given)?,
    };

    // Share another owner's bound policy only if the containers lead to the same project.
    let meant_key = PolicyKey::of(&meant);
    if meant != *given
        && let Some((name, _)) = foreign.iter().find(|(_, key)| *key == meant_key)
        && !names.new_policy(given).is_ok_and(|new| new == meant)
    {
        let message = format!(
            "the bare names would stand for those of policy {name}, which has another owner; \
             write each as NAME.PROJECT"
        );
        return Err(Refusal::conflict("from", message));
    }

    check_project_is_kept(given, &meant, own)?;
    Ok(meant)
}

/// Fails if a bare name in `given` has been bound in the file's stored allows, and `meant` has
/// another form of it. That happens if the file is edited while the project is down.
fn check_project_is_kept(
    given: &PolicyFields,
    meant: &PolicyFields,
    own: &[OwnPolicy],
) -> Result<(), Refusal> {
    let allows =
        own.iter().filter(|own| !own.is_declared && own.policy.action == PolicyAction::Allow);
    for (field, given, meant) in [("from", &given.from, &meant.from), ("to", &given.to, &meant.to)]
    {
        let earlier: Vec<_> = allows
            .clone()
            .flat_map(|own| own.policy.selectors())
            .filter(|form| *form != given && is_selector_form(form, given))
            .collect();

        if let Some(form) = earlier.first()
            && !earlier.contains(&meant)
        {
            let message = format!(
                "{given} has stood for {form} in this file, but no container of that project has \
                 the name now; write {form}, or name another project"
            );
            return Err(Refusal::conflict(field, message));
        }
    }
    Ok(())
}

/// Moves each object behind its bare form, if the file has both, as an export can. The agent would
/// otherwise take the bare one for a repetition of the bound one that it has just stored.
fn put_bare_forms_first(entry: &mut NetworkEntry) {
    let services = service_names(entry);
    entry.services.sort_by_cached_key(|(_, service)| {
        QualifiedName::of_record(&service.name).is_some_and(|name| services.contains(&name.service))
    });

    let bare_policies = entry.policies.iter().filter(|(_, policy)| may_bind(policy));
    let bare_policies: Vec<_> = bare_policies.map(|(_, policy)| policy.to_policy()).collect();
    entry.policies.sort_by_cached_key(|(_, fields)| {
        let policy = fields.to_policy();
        bare_policies
            .iter()
            .filter(|bare| **bare != policy && is_policy_form(&policy, bare))
            .count()
    });
}

/// Returns the names on a network, which is about to get `new_services`.
fn names<'a>(existing: &'a Existing, new_services: &'a [Label]) -> Names<'a> {
    let services = existing.services.iter().map(|service| &service.name);
    Names {
        network: &existing.network.name,
        containers: existing.containers.iter().map(Container::from).collect(),
        services: services.chain(new_services).collect(),
    }
}

fn service_names(entry: &NetworkEntry) -> BTreeSet<Label> {
    entry.services.iter().map(|(_, service)| service.name.clone()).collect_tree()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        apply::Place,
        binding::tests::{allow, container, record},
        fixture::network,
        request::CreateService,
    };

    #[test]
    fn new_objects_are_bound_or_refused() {
        let file = (&["web"][..], &["web"][..]);
        assert_eq!(bound(file, existing(&["web.shop"], &[])).unwrap(), ["web.shop"; 2]);
        assert_eq!(bound(file, existing(&[], &[])).unwrap(), ["web"; 2]);
        assert_eq!(bound(file, existing(&["web.shop", "web.blog"], &[])).unwrap_err().len(), 2);
    }

    #[test]
    fn stored_objects_are_not_rebound() {
        let file = (&["web"][..], &["web"][..]);
        for (stored, owner) in [("web", "default"), ("web", "other"), ("web.shop", "default")] {
            let existing = existing(&["web.blog"], &[(stored, owner)]);
            assert_eq!(bound(file, existing).unwrap(), [stored; 2]);
        }
    }

    #[test]
    fn project_is_not_taken_from_another_owner() {
        let beside_shop = |containers: &[&str]| existing(containers, &[("web.shop", "shop")]);
        for containers in [&[][..], &["web.blog"], &["web.shop", "web.blog"]] {
            let problems = bound((&["web"], &["web"]), beside_shop(containers)).unwrap_err();
            assert_eq!(problems.len(), 2, "{containers:?}");
        }

        assert_eq!(bound((&[], &["web"]), beside_shop(&["web.shop"])).unwrap(), ["web.shop"]);
        let named = &["web.blog"][..];
        assert_eq!(bound((named, named), beside_shop(&[])).unwrap(), ["web.blog"; 2]);
    }

    #[test]
    fn edited_allow_keeps_its_project_or_is_refused() {
        let edited = |containers: &[&str], source: &str| {
            let mut existing = existing(containers, &[]);
            existing.policies.push((record("allow-0-default"), allow("web.shop", "db.shop")));
            bound((&[], &[source]), existing)
        };

        assert_eq!(edited(&["web.shop"], "web").unwrap(), ["web.shop"]);
        for containers in [&[][..], &["web.blog"]] {
            let problems = edited(containers, "web").unwrap_err();
            assert!(problems[0].message.contains("write web.shop"), "{problems:?}");
            assert_eq!(edited(containers, "web.shop").unwrap(), ["web.shop"]);
        }
    }

    #[test]
    fn own_object_comes_first_unless_the_file_names_it() {
        let with_other_owner = existing(&[], &[("web.blog", "other"), ("web.shop", "default")]);
        assert_eq!(bound((&["web"], &["web"]), with_other_owner).unwrap(), ["web.shop"; 2]);

        let names = &["web", "web.blog"][..];
        let with_both = existing(&[], &[("web.blog", "default"), ("web.shop", "default")]);
        let expected = ["web.shop", "web.blog", "web.shop", "web.blog"];
        assert_eq!(bound((names, names), with_both).unwrap(), expected);

        let with_bare = existing(&[], &[("web.shop", "default"), ("web", "default")]);
        assert_eq!(bound((&["web"], &["web"]), with_bare).unwrap(), ["web"; 2]);
    }

    #[test]
    fn bare_and_bound_form_are_one_object_or_created_in_that_order() {
        let names = &["web.shop", "web"][..];
        let expected = ["web", "web.shop", "web", "web.shop"];
        assert_eq!(bound((names, names), existing(&[], &[])).unwrap(), expected);

        assert_eq!(bound((&[], names), existing(&["web.shop"], &[])).unwrap(), ["web.shop"]);
        bound((names, &[]), existing(&["web.shop"], &[])).unwrap_err();
    }

    /// Binds a file with these services, and with an allow policy from each of the sources. Returns
    /// the services' names, followed by the sources.
    fn bound(
        (services, sources): (&[&str], &[&str]),
        existing: Existing,
    ) -> Result<Vec<String>, Vec<Problem>> {
        let entry = NetworkEntry {
            place: Place::default(),
            request: serde_json::from_value(json!({"name": "app"})).unwrap(),
            settings: Default::default(),
            metrics: false,
            services: services.iter().map(|name| (Place::default(), service(name))).collect(),
            policies: sources.iter().map(|from| (Place::default(), allow(from, "*"))).collect(),
        };
        let mut manifest = Manifest { owner: None, networks: vec![entry], ends: Vec::new() };

        bind(&mut manifest, &Current(vec![existing]))?;

        let NetworkEntry { services, policies, .. } = &manifest.networks[0];
        let services = services.iter().map(|(_, service)| service.name.as_service());
        Ok(services.chain(policies.iter().map(|(_, policy)| policy.from.to_string())).collect())
    }

    /// Returns a network with a service and an allow policy for each `stored` name and owner.
    fn existing(containers: &[&str], stored: &[(&str, &str)]) -> Existing {
        let mut existing = Existing {
            network: network(1, "app"),
            settings: Default::default(),
            metrics: false,
            containers: containers.iter().map(|text| container(text)).collect(),
            services: Vec::new(),
            policies: Vec::new(),
        };
        for (name, owner) in stored {
            let labels = [(OWNER_LABEL.to_owned(), (*owner).to_owned())].into();
            existing.services.push(CreateService { labels, ..service(name) });
            existing.policies.push((record(&format!("allow-0-{owner}")), allow(name, "*")));
        }
        existing
    }

    fn service(name: &str) -> CreateService {
        CreateService::new(record(name), "app".to_owned())
    }
}
