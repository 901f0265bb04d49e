//! Finds the stored bare names that match in several projects, or that would after a deployment.
//!
//! No stored object is [rebound](crate::binding). An allow policy or a service that was created
//! before its containers, or by an earlier release, therefore *captures* the containers of every
//! project that has its name. The operator must replace it.

use std::collections::BTreeSet;

use weft_model::{CollectTree as _, Label, Network, Policy, PolicyAction, Selector, Service};
use weft_shell::{ShellCommand, command};

use crate::{
    apply::{Keys, OWNER_LABEL, of_policy, of_service},
    binding::{Container, Holder, Holders, Names, in_all_projects},
    cluster::Cluster,
    request::{CreateService, Description, PolicyFields, Vip},
};

/// The stored services and policies of one network.
#[derive(Debug)]
pub struct Declarations {
    pub network: Label,
    pub services: Vec<CreateService>,
    pub policies: Vec<(Label, PolicyFields)>,
}

/// A service or an allow policy whose bare name matches in several projects.
#[derive(Debug)]
pub struct Capture {
    /// The object, such as `service web`.
    pub object: String,
    pub name: Label,
    /// The projects, such as `project shop`. Before a deployment, the present one is first.
    pub projects: Vec<String>,
    pub remedy: String,
}

impl Cluster {
    /// Returns the objects of `network` that match in several projects.
    pub fn captures(&self, network: &Network) -> Vec<Capture> {
        let mut endpoints: Vec<_> =
            self.endpoints(network.id).map(|placed| placed.endpoint).collect();
        let projects: BTreeSet<_> =
            endpoints.iter().map(|endpoint| endpoint.project()).collect_tree();
        if projects.len() < 2 {
            return Vec::new();
        }

        let services = self.services(network.id).filter_map(|service| service.definition());
        let policies = self.policies(network.id);
        let declarations = Declarations {
            network: network.name.clone(),
            services: services.map(|service| declaration(service, network)).collect(),
            policies: policies.map(|(name, policy)| (name.clone(), policy.into())).collect(),
        };

        // Sort the projects, so that all hosts print the same text.
        endpoints.sort_by_cached_key(|endpoint| endpoint.project());
        let names = declarations.names(endpoints.into_iter().map(Container::from));
        declarations.captures(&names, None)
    }
}

impl Declarations {
    /// Returns the objects that match in exactly one project among the `present` containers, and
    /// that would also match in another one with the `arriving` containers.
    pub fn captures_of(&self, arriving: &[Description], present: &[Description]) -> Vec<Capture> {
        let before = self.names(present.iter().map(Container::from));
        let after = self.names(present.iter().chain(arriving).map(Container::from));
        self.captures(&after, Some(&before))
    }

    fn names<'a>(&'a self, containers: impl Iterator<Item = Container<'a>>) -> Names<'a> {
        Names {
            network: &self.network,
            containers: containers.collect(),
            services: self.services.iter().map(|service| &service.name).collect(),
        }
    }

    /// Returns the objects that are ambiguous among `names`. With `before`, returns only those that
    /// match in exactly one project there.
    fn captures(&self, names: &Names<'_>, before: Option<&Names<'_>>) -> Vec<Capture> {
        // Before a deployment, the object serves the present project. Afterwards only the operator
        // knows which one it was meant for, so offer each.
        let offered = if before.is_some() { 1 } else { usize::MAX };

        let mut captures = Vec::new();
        for service in &self.services {
            let holders = names.of_service(&service.name);
            if holders.is_ambiguous()
                && before.is_none_or(|before| before.of_service(&service.name).projects.len() == 1)
            {
                let object = format!("service {}", service.name);
                captures.push(Capture::new(object, &service.name, &holders, offered, |kept| {
                    Some(self.service_remedy(service, &kept.form.as_ref()?.record_name()?))
                }));
            }
        }

        let is_captured = |selector: &&Selector| {
            names.of_selector(selector).is_ambiguous()
                && before.is_none_or(|before| before.of_selector(selector).projects.len() == 1)
        };
        for (name, policy) in &self.policies {
            if policy.action == PolicyAction::Allow
                && let Some(selector) = [&policy.from, &policy.to].into_iter().find(is_captured)
                && let Some(bare_name) = &selector.name
            {
                let object = format!("policy {name}");
                let holders = names.of_selector(selector);
                let mut capture = Capture::new(object, bare_name, &holders, offered, |kept| {
                    kept.form.is_some().then(|| self.policy_remedy(name, policy, kept, names))
                });

                let everywhere = in_all_projects(bare_name);
                capture.remedy +=
                    &format!("; to allow every Compose project, select {everywhere} instead");
                captures.push(capture);
            }
        }
        captures
    }

    /// Describes how to replace `service` with the service `bound`.
    fn service_remedy(&self, service: &CreateService, bound: &Label) -> String {
        match service.labels.get(OWNER_LABEL) {
            Some(owner) => {
                edit_file(owner, &[format!("{} with {}", service.name, bound.as_service())])
            }
            None => run_commands(&self.replace_service(service, bound)),
        }
    }

    /// Describes how to limit the policy `name` to the project of `kept`.
    fn policy_remedy(
        &self,
        name: &Label,
        policy: &PolicyFields,
        kept: &Holder<Selector>,
        names: &Names<'_>,
    ) -> String {
        let bound = PolicyFields {
            from: narrowed(&policy.from, kept, names),
            to: narrowed(&policy.to, kept, names),
            ..policy.clone()
        };

        // A learning policy has its expiry in place of an owner.
        let Some(owner) = Policy::owner(name).filter(|_| policy.learn_until.is_none()) else {
            return run_commands(&self.replace_policy(name, &bound));
        };
        let mut replacements = Vec::new();
        for (old, new) in [(&policy.from, &bound.from), (&policy.to, &bound.to)] {
            if old != new {
                replacements.push(format!("{old} with {new}"));
            }
        }
        edit_file(owner, &replacements)
    }

    /// Returns the commands that replace `service` with the service `bound`. The new one exists
    /// first, so that the name keeps resolving. It can get the host ports only after the removal.
    fn replace_service(&self, service: &CreateService, bound: &Label) -> Vec<ShellCommand> {
        let network = &self.network;
        let bound = bound.as_service();
        let vip = if service.vip == Vip::None { Vip::None } else { Vip::Auto };
        let Keys(keys) = of_service(&CreateService { vip, ..service.clone() });
        let (ports, settings): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|(key, _)| *key == "publish");

        let create = command!("weft service create {} --network {}", bound, network);
        let mut commands = vec![
            Keys(settings).appended_to(create),
            command!("weft service rm {} --network {}", service.name, network),
        ];
        for (_, published) in ports {
            let update = command!("weft service update {} --network {}", bound, network);
            commands.push(Keys(vec![("publish-add", published)]).appended_to(update));
        }
        commands
    }

    /// Returns the commands that replace the allow policy `name` with `bound`.
    fn replace_policy(&self, name: &Label, bound: &PolicyFields) -> Vec<ShellCommand> {
        let network = &self.network;
        let add = if bound.learn_until.is_some() {
            command!("weft policy learn {} --from {}", network, bound.from)
        } else {
            let mut keys = of_policy(bound);
            keys.0.retain(|(key, _)| *key != "action");
            keys.appended_to(command!("weft policy allow {}", network))
        };
        vec![add, command!("weft policy rm {} {}", network, name)]
    }
}

impl Capture {
    /// Offers a remedy for each of the first `offered` holders. `keep_for` describes how to keep the
    /// object for a holder, unless that holder has no form of the name.
    fn new<Form>(
        object: String,
        name: &Label,
        holders: &Holders<Form>,
        offered: usize,
        keep_for: impl Fn(&Holder<Form>) -> Option<String>,
    ) -> Self {
        let projects: Vec<_> = holders.projects.iter().map(describe).collect();

        let mut remedies = Vec::new();
        for (index, holder) in holders.projects.iter().enumerate().take(offered) {
            let mut others = projects.clone();
            let kept = others.remove(index);
            let action = keep_for(holder)
                .unwrap_or_else(|| format!("rename {name} in {}", others.join(", ")));
            remedies.push(format!("to keep it for {kept}, {action}"));
        }
        Self { object, name: name.clone(), projects, remedy: remedies.join("; ") }
    }
}

fn run_commands(commands: &[ShellCommand]) -> String {
    let commands: Vec<_> = commands.iter().map(ToString::to_string).collect();
    format!("run `{}`", commands.join(" && "))
}

/// Describes an edit of the file that owns an object. A command's replacement would have no owner,
/// and would therefore stay open when the file drops it.
fn edit_file(owner: &str, replacements: &[String]) -> String {
    format!(
        "replace {} in the file with owner {owner}, and apply it with --prune",
        replacements.join(" and ")
    )
}

/// Limits an ambiguous `selector` to the project of `kept`, if it matches there.
fn narrowed(selector: &Selector, kept: &Holder<Selector>, names: &Names<'_>) -> Selector {
    let holders = names.of_selector(selector);
    if !holders.is_ambiguous() {
        return selector.clone();
    }
    let same_project = holders.projects.iter().find(|holder| holder.project == kept.project);
    same_project.and_then(|holder| holder.form.as_ref()).unwrap_or(selector).clone()
}

fn describe<Form>(holder: &Holder<Form>) -> String {
    match &holder.project {
        Some(project) => format!("project {project}"),
        None => "the containers outside any project".to_owned(),
    }
}

/// Returns the request that declares a service like `service`, with any VIP.
fn declaration(service: &Service, network: &Network) -> CreateService {
    CreateService {
        name: service.name.clone(),
        network: network.name.to_string(),
        vip: if service.vips.is_empty() { Vip::None } else { Vip::Auto },
        ports: service.ports.clone(),
        spread: service.spread,
        prefer: service.prefer,
        affinity: service.affinity,
        check: service.check.clone(),
        reset_after: service.reset_after,
        published: service.published.clone(),
        labels: service.labels.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::binding::tests::{allow, container, record};

    #[test]
    fn second_project_with_the_name_is_captured() {
        let remedies = remedies(&["web.shop", "db.shop"], &["db.blog", "web.blog"]);

        let service = "to keep it for project shop, run `weft service create web.shop --network \
                       app && weft service rm web --network app`";
        let policy = "to keep it for project shop, run `weft policy allow app --from web.shop --to \
                      db.shop && weft policy rm app allow-1`; to allow every Compose project, \
                      select com.docker.compose.service=web instead";
        assert_eq!(remedies, [service, policy]);
    }

    #[test]
    fn containers_outside_projects_count_as_a_project() {
        let remedies = remedies(&["web"], &["web.blog"]);

        assert!(remedies[0].ends_with("rename web in project blog"), "{remedies:?}");
        assert!(remedies[1].contains("--from web,weft.project= --to db &&"), "{remedies:?}");
    }

    #[test]
    fn owned_objects_are_replaced_in_their_file() {
        let labels = [(OWNER_LABEL.to_owned(), "site".to_owned())].into();
        let service = CreateService::new(record("web"), "app".to_owned());
        let declarations = Declarations {
            network: record("app"),
            services: vec![CreateService { labels, ..service }],
            policies: vec![(record("allow-1-site"), allow("web", "*"))],
        };

        let captures = declarations.captures_of(&[container("web.blog")], &[container("web.shop")]);

        let edit =
            "replace web with web.shop in the file with owner site, and apply it with --prune";
        assert_eq!(captures.len(), 2);
        assert!(captures.iter().all(|capture| capture.remedy.contains(edit)), "{captures:?}");
    }

    #[test]
    fn other_deployments_are_not_captured() {
        for (present, arriving) in [
            (&[][..], "web.shop"),
            (&["web.shop"], "web.shop"),
            (&["web.shop"], "db.blog"),
            (&["web.shop", "web.blog"], "web.blog"),
            (&["web.blue weft.service=web"], "web.green weft.service=web"),
        ] {
            assert_eq!(remedies(present, &[arriving]), [""; 0], "{present:?} and {arriving}");
        }
    }

    /// Returns the remedies on a network with a bare service, allow and deny, and their bound forms.
    fn remedies(present: &[&str], arriving: &[&str]) -> Vec<String> {
        let service = |name| CreateService::new(record(name), "app".to_owned());
        let deny = PolicyFields { action: PolicyAction::Deny, ..allow("web", "db") };
        let declarations = Declarations {
            network: record("app"),
            services: vec![service("web"), service("db.shop")],
            policies: vec![
                (record("allow-1"), allow("web", "db")),
                (record("allow-2"), allow("db.shop", "web.shop")),
                (record("deny-3"), deny),
            ],
        };

        let present: Vec<_> = present.iter().map(|text| container(text)).collect();
        let arriving: Vec<_> = arriving.iter().map(|text| container(text)).collect();
        let captures = declarations.captures_of(&arriving, &present);
        captures.into_iter().map(|capture| capture.remedy).collect()
    }
}
