use super::*;

#[test]
fn new_object_belongs_to_the_one_project_with_the_name() {
    let swarm = "web com.docker.stack.namespace=shop";
    let nomad = "web com.hashicorp.nomad.job_id=shop com.hashicorp.nomad.namespace=qa";
    let in_nomad = "web,com.hashicorp.nomad.job_id=shop,com.hashicorp.nomad.namespace=qa";
    for (containers, service, selector) in [
        (&["web.shop", "web.shop", "db.blog"][..], "web.shop", "web.shop"),
        (&["web.shop weft.service=web", "web.shop"], "web.shop", "web.shop"),
        (&["web.shop", "web weft.pending=all"], "web.shop", "web.shop"),
        (&[swarm], "web.shop", "web,com.docker.stack.namespace=shop"),
        (&[nomad], "web.shop.qa", in_nomad),
        (&["web"], "web", "web,weft.project="),
    ] {
        assert_eq!(new_service(containers, "web").unwrap(), service, "{containers:?}");
        assert_eq!(new_allow(containers, "web").unwrap(), selector, "{containers:?}");
    }
}

#[test]
fn name_stays_bare_without_a_project_to_bind_it_to() {
    let first_run = "web com.hashicorp.nomad.job_id=mail/periodic-1";
    let second_run = "web com.hashicorp.nomad.job_id=mail/periodic-2";
    for containers in [
        &["db.shop"][..],
        &[first_run, second_run],
        &["web weft.service=web"],
        &["web.blue weft.service=web", "web.green weft.service=web"],
    ] {
        assert_eq!(new_service(containers, "web").unwrap(), "web", "{containers:?}");
        assert_eq!(new_allow(containers, "web").unwrap(), "web", "{containers:?}");
    }
}

#[test]
fn name_of_several_projects_is_refused_with_its_forms() {
    let containers = ["web.shop weft.service=web", "web.blog"];
    for refusal in [new_service(&containers, "web"), new_allow(&containers, "web")] {
        let message = refusal.unwrap_err().message;
        assert!(message.contains("use web.blog or web.shop"), "{message}");
    }

    let with_plain = ["web.shop", "web"];
    let message = new_service(&with_plain, "web").unwrap_err().message;
    assert!(message.contains("use web.shop, or rename"), "{message}");
    let message = new_allow(&with_plain, "web").unwrap_err().message;
    assert!(message.contains("use web,weft.project= or web.shop"), "{message}");
}

#[test]
fn only_a_bare_name_in_an_allow_is_bound() {
    let containers = ["web.shop env=prod", "web.blog"];
    for selector in ["web.wiki", "web,weft.project=", "com.docker.compose.service=web", "*"] {
        assert_eq!(new_allow(&containers, selector).unwrap(), selector);
    }
    assert_eq!(new_allow(&containers, "web,env=prod").unwrap(), "web.shop,env=prod");
    assert_eq!(new_service(&containers, "web.wiki").unwrap(), "web.wiki");

    let deny = PolicyFields { action: PolicyAction::Deny, ..allow("web", "web") };
    assert_eq!(with_names(&containers, |names| names.new_policy(&deny)).unwrap(), deny);
    assert_eq!(stored_policy(&deny, [&allow("web.shop", "web.shop").to_policy()]), Ok(None));
}

#[test]
fn name_of_one_replica_does_not_become_its_service() {
    assert_eq!(new_allow(&["web.shop"], "web-1").unwrap(), "web-1.shop");
}

#[test]
fn one_off_container_counts_only_for_policies() {
    let containers = ["web.shop", "web.blog com.docker.compose.oneoff=True"];
    assert_eq!(new_service(&containers, "web").unwrap(), "web.shop");
    new_allow(&containers, "web").unwrap_err();
}

#[test]
fn forms_are_found_among_similar_names() {
    let stored = ["we", "web", "web-1", "web-1.shop", "web.blog", "web.shop", "web2", "www"];
    let stored = stored.map(record);
    let network = record("app");
    let names =
        Names { network: &network, containers: Vec::new(), services: stored.iter().collect() };

    for given in stored.iter().chain(&[record("w"), record("zoo")]) {
        let mut expected = Vec::from_iter(names.services.iter().copied());
        expected.retain(|form| is_service_form(form, given));
        assert_eq!(names.declared_forms(given), expected, "{given}");
    }
    assert_eq!(names.declared_forms(&record("web")).len(), 3);
}

#[test]
fn bare_name_means_the_one_stored_service() {
    let meant = |name: &str, stored: &[&str]| {
        let stored: Vec<_> = stored.iter().map(|name| record(name)).collect();
        stored_service(&record(name), &stored).map(|form| form.map(Label::as_service))
    };
    assert_eq!(meant("web", &["web.shop", "web-2.blog", "db"]), Ok(Some("web.shop".into())));
    assert_eq!(meant("web", &["web.shop", "web", "web.blog"]), Ok(Some("web".into())));
    assert_eq!(meant("web.blog", &["web.shop", "web"]), Ok(None));

    let message = meant("web", &["web.shop", "web.blog"]).unwrap_err().message;
    assert!(message.contains("use web.blog or web.shop"), "{message}");
}

#[test]
fn bare_names_mean_the_one_stored_policy() {
    let meant = |stored: &[PolicyFields]| {
        let stored: Vec<_> = stored.iter().map(PolicyFields::to_policy).collect();
        stored_policy(&allow("web", "db"), &stored)
    };
    let bare = allow("web", "db");
    let shop = allow("web.shop", "db.shop");
    for form in [&bare, &shop, &allow("web.shop", "db"), &allow("web,weft.project=", "db.shop")] {
        assert_eq!(meant(&[form.clone(), form.clone()]), Ok(Some(form.clone())));
    }
    assert_eq!(meant(&[shop.clone(), bare.clone()]), Ok(Some(bare)));

    let other_port = PolicyFields { port_ranges: vec!["80-81".parse().unwrap()], ..shop.clone() };
    let others = [other_port, allow("web.shop,env=prod", "db.shop"), allow("web.shop", "*")];
    assert_eq!(meant(&others), Ok(None));

    let message = meant(&[shop, allow("web.blog", "db.blog")]).unwrap_err().message;
    assert!(message.contains("use web.blog or web.shop"), "{message}");
}

/// Describes a container by `SERVICE[.PROJECT]` and its other labels, as in `web.shop env=prod`.
pub(crate) fn container(text: &str) -> Description {
    let Selector { name, labels } = text.replace(' ', ",").parse().unwrap();
    let service = name.unwrap();
    let name = format!("{service}-1").parse().unwrap();
    Description { name, aliases: Vec::new(), service: Some(service), labels }
}

pub(crate) fn allow(from: &str, to: &str) -> PolicyFields {
    let everything = PolicyFields::new(PolicyAction::Allow);
    PolicyFields { from: from.parse().unwrap(), to: to.parse().unwrap(), ..everything }
}

pub(crate) fn record(name: &str) -> Label {
    QualifiedName::parse_record_name(name).unwrap()
}

fn new_service(containers: &[&str], name: &str) -> Result<String, Refusal> {
    with_names(containers, |names| Ok(names.new_service(&record(name))?.as_service()))
}

/// Binds `selector` at both ends of an allow policy.
fn new_allow(containers: &[&str], selector: &str) -> Result<String, Refusal> {
    let bound = with_names(containers, |names| names.new_policy(&allow(selector, selector)))?;
    assert_eq!(bound.from, bound.to);
    Ok(bound.from.to_string())
}

fn with_names<T>(containers: &[&str], read: impl FnOnce(&Names<'_>) -> T) -> T {
    let descriptions: Vec<_> = containers.iter().map(|text| container(text)).collect();
    let containers = descriptions.iter().map(Container::from).collect();
    read(&Names { network: &record("app"), containers, services: BTreeSet::new() })
}
