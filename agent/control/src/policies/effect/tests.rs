use serde_json::json;
use weft_model::{Egress, Endpoint, PolicyRecord, PolicyTarget, Pool, PortRange, Revision, Subnet};

use super::*;
use crate::{
    fixture::{self, Builder, node_id},
    request::OTHER_ROUTE_LABEL,
};

#[test]
fn deny_within_an_allow_is_refused_in_either_order() {
    let shop = "com.docker.compose.project=shop";
    let whole_project = format!("allow {shop} {shop}");
    for (allow, deny, is_refused) in [
        ("allow * *", "deny * *", true),
        (whole_project.as_str(), "deny web.shop db.shop", true),
        (whole_project.as_str(), "deny * *", false),
        (whole_project.as_str(), "deny * db.shop", false),
        ("allow web db 80-90", "deny web db 85", true),
        ("allow web db 80-90", "deny web db 85-91", false),
        ("allow web db 80", "deny web db 80/udp", false),
        ("allow web db 80", "deny web db", false),
        ("allow web 0.0.0.0/0 443", "deny web 192.0.2.0/24 443", true),
        ("allow web 192.0.2.0/25", "deny web 192.0.2.0/24", false),
        ("allow web 0.0.0.0/0", "deny web db", false),
        ("allow web *", "deny web 192.0.2.0/24", false),
        // A deny of the unused port for all sources only keeps the host out.
        ("allow * db", "deny * db 9/udp", false),
        ("allow * db", "deny web db 9/udp", true),
        // The network has no IPv6.
        ("allow web 0.0.0.0/0", "deny web 0.0.0.0/0,::/0", true),
        // A name stands for the containers that have it.
        ("allow web.shop db.shop", "deny web db", true),
        ("allow tier=front db", "deny web db", true),
        ("allow web.shop db", "deny shop-web-1 db", true),
        // These allows are exceptions, although they cover all of today's containers.
        ("allow web.shop db", "deny tier=front db", false),
        ("allow shop-web-1 db", "deny web db", false),
        ("allow web,tier=front db", "deny web db", false),
    ] {
        for (first, second) in [(allow, deny), (deny, allow)] {
            let outcome = add(&with_policies(shop_site(), &app(), &[first]), second);
            assert_eq!(outcome.is_err(), is_refused, "{second} after {first}: {outcome:?}");
        }
    }
}

#[test]
fn allows_override_a_deny_together() {
    let cluster = with_policies(shop_site(), &app(), &["allow web db 80", "allow web db 81"]);
    assert_eq!(command_in(add(&cluster, "deny web db 80-81")), "weft policy rm app p0 p1");

    let cluster = with_policies(shop_site(), &app(), &["allow web db 80", "deny web db 80-81"]);
    assert_eq!(command_in(add(&cluster, "allow web db 81")), "weft policy rm app p1");
    add(&cluster, "allow web db 82").unwrap();
}

#[test]
fn stored_policies_and_those_that_restrict_nothing_pass() {
    let cluster = with_policies(shop_site(), &app(), &["allow * *", "deny web db"]);
    for text in ["allow * *", "deny web db", "allow web db"] {
        add(&cluster, text).unwrap();
    }

    let cluster = with_policies(shop_site(), &app(), &["deny web web", "allow * 0.0.0.0/0"]);
    let web = json!({"name": "web"});
    let typo = json!({"name": "wbe"});
    for fields in [
        json!({"action": "deny", "from": typo, "to_cidr": ["0.0.0.0/0"], "audit": true}),
        json!({"action": "deny", "from": typo, "resolve": ["example.com"]}),
        json!({"action": "allow", "from": web, "learn_until": 9}),
    ] {
        let policy = fixture::policy(fields);
        let mut planned = Planned::default();
        planned.on("app").added.push(policy.clone());
        let network = app();
        let judge = Judge::new(&cluster, &network, &planned);
        judge.check(&policy).unwrap();
        judge.check_matches(&policy).unwrap();
    }
}

#[test]
fn file_is_judged_by_its_result() {
    let cluster = with_policies(shop_site(), &app(), &["allow web db", "deny db web"]);
    for (removed, added, is_accepted) in [
        ("p0", &["deny web db"][..], true),
        ("p1", &["deny web db"], false),
        ("p1", &["allow db web"], true),
        ("p0", &["allow db web"], false),
        ("p0", &["allow web * 80", "deny web db 80"], false),
    ] {
        let mut planned = Planned::default();
        planned.on("app").removed.insert(removed.parse().unwrap());
        let outcome = apply(&cluster, &app(), planned, added);
        assert_eq!(outcome.is_ok(), is_accepted, "{added:?} without {removed}: {outcome:?}");
    }
}

#[test]
fn dns_name_is_refused_with_its_selector() {
    let cluster = shop_site()
        .endpoint(1, &app(), "blog-cache-1", "10.1.0.4")
        .change_endpoint(1, &app(), "10.1.0.4", |endpoint| {
            endpoint.service = "cache".parse().ok();
            endpoint.labels.insert("com.docker.stack.namespace".into(), "blog".into());
        })
        .endpoint(1, &app(), "pg", "10.1.0.5")
        .change_endpoint(1, &app(), "10.1.0.5", |endpoint| {
            endpoint.aliases.push("postgres".parse().unwrap());
        })
        .build();

    for (name, selector) in [
        ("db.app", "db.shop"),
        ("db.app,env=prod", "db.shop"),
        ("shop-db-1-on-h1", "db.shop"),
        ("cache.blog", "cache,com.docker.stack.namespace=blog"),
        ("postgres", "pg"),
    ] {
        let refusal = add(&cluster, &format!("deny web {name}")).unwrap_err();
        assert!(refusal.message.contains(&format!("use {selector},")), "{name}: {refusal}");
        add(&cluster, &format!("deny web {selector}")).unwrap();
    }
    for ahead_of_deployment in ["db.wiki", "later", "db,env=prod"] {
        add(&cluster, &format!("deny web {ahead_of_deployment}")).unwrap();
    }

    let in_one_file = ["deny web later", "deny web postgres"];
    apply(&cluster, &app(), Planned::default(), &in_one_file).unwrap_err();

    let mut declares_alias = Planned::default();
    declares_alias.on("app").services.insert("postgres".parse().unwrap());
    apply(&cluster, &app(), declares_alias, &["deny web postgres"]).unwrap();
}

#[test]
fn command_must_match_a_container_if_there_are_any() {
    let check = |cluster: &Cluster, text| {
        Judge::new(cluster, &app(), &Planned::default()).check_matches(&policy(text))
    };
    let running = with_policies(shop_site(), &app(), &["deny web gone"]);
    let empty = Builder::default().node(1).network(1, &app()).build();

    for text in ["deny web db.shpo", "deny role=admin db", "deny later 192.0.2.0/24"] {
        assert!(check(&running, text).unwrap_err().message.contains("--force"), "{text}");
        check(&empty, text).unwrap();
    }
    for text in ["deny web db.shop", "deny * *", "deny web gone", "allow web later"] {
        check(&running, text).unwrap();
    }
}

#[test]
fn egress_deny_is_refused_if_any_container_routes_around_it() {
    let on_dockers_gateway: fn(&mut Endpoint) = |endpoint| {
        endpoint.default_route = false;
        endpoint.labels.insert("weft.engine.container".into(), "0123456789ab".into());
    };
    let on_a_bridge: fn(&mut Endpoint) = |endpoint| {
        endpoint.labels.insert(OTHER_ROUTE_LABEL.into(), "shop_default".into());
    };
    let unknown: fn(&mut Endpoint) = |endpoint| endpoint.default_route = false;

    for (route, remedy) in [
        (on_dockers_gateway, "`weft network update app --docker`"),
        (on_a_bridge, "Docker network shop_default"),
        (unknown, "give network app the container's default route"),
    ] {
        let site = || shop_site().change_endpoint(1, &app(), "10.1.0.2", route);
        let refusal = add(&site().build(), "deny * 0.0.0.0/0").unwrap_err();
        assert!(refusal.message.contains(remedy), "{refusal}");
        add(&site().build(), "deny db 0.0.0.0/0").unwrap();

        for (stored, is_accepted) in [
            ("deny * 0.0.0.0/0", true),
            ("allow web 0.0.0.0/0", true),
            ("allow web 0.0.0.0/0 443", false),
        ] {
            let outcome = add(&with_policies(site(), &app(), &[stored]), "deny * 0.0.0.0/0");
            assert_eq!(outcome.is_ok(), is_accepted, "after {stored}: {outcome:?}");
        }
    }
}

#[test]
fn network_with_the_default_route_is_restricted_first() {
    let back = dual_stack(2, "back");
    let site = || {
        shop_site()
            .change_endpoint(1, &app(), "10.1.0.2", |endpoint| endpoint.default_route = false)
            .network(1, &back)
            .endpoint(1, &back, "shop-web-1", "10.2.0.2")
    };
    let deny = "deny web 0.0.0.0/0 25";
    let suggested = "deny shop-web-1 0.0.0.0/0,::/0 25";
    assert_eq!(
        command_in(add(&site().build(), deny)),
        "weft policy deny back --from shop-web-1 --to-cidr 0.0.0.0/0,::/0 --port 25"
    );
    apply(&site().build(), &back, Planned::default(), &[suggested]).unwrap();

    for (on_back, is_accepted) in [
        (&[suggested][..], true),
        (&["deny * 0.0.0.0/0"], true),
        (&["deny * 0.0.0.0/0 80"], false),
        (&["deny * 192.0.2.0/24"], false),
        (&["deny other 0.0.0.0/0"], false),
        (&["deny * 0.0.0.0/0", "allow shop-web-1 0.0.0.0/0"], false),
    ] {
        let outcome = add(&with_policies(site(), &back, on_back), deny);
        assert_eq!(outcome.is_ok(), is_accepted, "{on_back:?}: {outcome:?}");
    }

    let mut both_in_one_file = Planned::default();
    both_in_one_file.on("back").added.push(policy(suggested));
    apply(&site().build(), &app(), both_in_one_file, &[deny]).unwrap();
}

#[test]
fn ipv6_must_be_denied_to_the_same_sources_and_ports() {
    let network = dual_stack(1, "app");
    let site = || Builder::default().node(1).network(1, &network);
    for (ipv4, stored, is_accepted) in [
        ("deny * 0.0.0.0/0", "deny * ::/0", true),
        ("deny * 0.0.0.0/0", "deny * 0.0.0.0/0", true),
        ("deny * 0.0.0.0/0", "audit * ::/0", false),
        ("audit * 0.0.0.0/0", "deny web ::/0", true),
        ("deny web 0.0.0.0/0", "deny * ::/0", true),
        ("deny web 0.0.0.0/0", "deny web ::/0", true),
        ("deny * 0.0.0.0/0", "deny web ::/0", false),
        ("deny web 0.0.0.0/0", "deny web,env=prod ::/0", false),
        ("deny * 0.0.0.0/0", "deny * ::/0 20-30", false),
        ("deny * 0.0.0.0/0 24-25", "deny * ::/0 20-30", true),
        ("deny * 0.0.0.0/0 25-31", "deny * ::/0 20-30", false),
    ] {
        let cluster = with_policies(site(), &network, &[stored]);
        let outcome = apply(&cluster, &network, Planned::default(), &[ipv4]);
        assert_eq!(outcome.is_ok(), is_accepted, "{ipv4} beside {stored}");
    }

    let only_ipv4 = ["deny * 0.0.0.0/0"];
    let internal = Network { internal: true, ..network.clone() };
    apply(&site().build(), &internal, Planned::default(), &only_ipv4).unwrap();
    apply(&site().build(), &network, Planned::default(), &[only_ipv4[0], "deny * ::/0"]).unwrap();

    let mut prunes_ipv6 = Planned::default();
    prunes_ipv6.on("app").removed.insert("p0".parse().unwrap());
    let cluster = with_policies(site(), &network, &["deny * 0.0.0.0/0,::/0"]);
    apply(&cluster, &network, prunes_ipv6, &only_ipv4).unwrap_err();
}

fn app() -> Network {
    fixture::network(1, "app")
}

fn dual_stack(number: u8, name: &str) -> Network {
    let subnet: Subnet = "fd00:1::/64".parse().unwrap();
    let mut network = fixture::network(number, name);
    let pool = Pool { subnet, gateway: subnet.first_host(), ..network.pools[0].clone() };
    network.pools.push(pool);
    network
}

/// Returns a host with the services `web` and `db` of the project `shop` on the network `app`.
fn shop_site() -> Builder {
    let app = app();
    let mut site = Builder::default().node(1).network(1, &app);
    for (service, tier, ip) in [("web", "front", "10.1.0.2"), ("db", "back", "10.1.0.3")] {
        site = site.endpoint(1, &app, &format!("shop-{service}-1"), ip);
        site = site.change_endpoint(1, &app, ip, |endpoint| {
            endpoint.service = service.parse().ok();
            endpoint.labels.insert("com.docker.compose.project".into(), "shop".into());
            endpoint.labels.insert("tier".into(), tier.into());
        });
    }
    site
}

/// Stores `policies` on `network` under the names `p0`, `p1` and so on.
fn with_policies(site: Builder, network: &Network, policies: &[&str]) -> Cluster {
    let records = policies.iter().enumerate().map(|(index, text)| {
        let name = Label::standing_for(&format!("p{index}"));
        let state = Revision::Defined(policy(text));
        (name.clone(), PolicyRecord { name, revision: 1, writer: node_id(1), state, history: None })
    });
    site.change(1, |member| drop(member.policies.insert(network.id, records.collect()))).build()
}

/// Parses `allow|deny|audit FROM TO [PORTS]`, where `TO` is a selector or a list of address ranges.
fn policy(text: &str) -> Policy {
    let words: Vec<_> = text.split(' ').collect();
    let action = if words[0] == "allow" { PolicyAction::Allow } else { PolicyAction::Deny };
    let target: PolicyTarget = match words[2].split(',').map(str::parse).collect() {
        Ok(ranges) => Egress::Ranges(ranges).into(),
        Err(_) => words[2].parse::<Selector>().unwrap().into(),
    };
    let ports = words.get(3).map(|ports| ports.parse::<PortRange>().unwrap());

    let mut policy = Policy::new(action, words[1].parse().unwrap(), target);
    policy.audit = words[0] == "audit";
    policy.ports = weft_model::PolicyPorts::new(Vec::new(), ports);
    policy
}

/// Judges a command that adds one policy to the network `app`.
fn add(cluster: &Cluster, text: &str) -> Result<(), Refusal> {
    apply(cluster, &app(), Planned::default(), &[text])
}

/// Judges a file that adds `policies` to `network`, besides its other `planned` changes.
fn apply(
    cluster: &Cluster,
    network: &Network,
    mut planned: Planned,
    policies: &[&str],
) -> Result<(), Refusal> {
    let policies: Vec<_> = policies.iter().map(|text| policy(text)).collect();
    planned.on(&network.name).added.extend(policies.clone());
    let judge = Judge::new(cluster, network, &planned);
    policies.iter().try_for_each(|policy| judge.check(policy))
}

/// Returns the command that a refusal suggests.
fn command_in(outcome: Result<(), Refusal>) -> String {
    outcome.unwrap_err().message.split('`').nth(1).unwrap().to_owned()
}
