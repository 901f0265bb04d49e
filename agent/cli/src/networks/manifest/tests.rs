use std::assert_matches;

use weft_control::{apply::*, validate};

use super::*;

/// A file with every key, as `weft export` writes it.
const COMPLETE: &str = r#"owner = "default"

[network.appnet]
subnet = ["10.40.0.0/24", "fd00:40::/64"]
gateway = ["10.40.0.254"]
ip-range = ["10.40.0.0/25"]
aux-address = ["nas=10.40.0.200"]
encrypted = true
icc = false
opt = ["mtu=1400", "multicast"]
label = ["note=a \"b\"\\ \u001b[2J \u202e ä"]
docker = true
label-ports = ["443", "8000-8099/udp"]
docker-api = ["traefik."]
metrics = true

[network.appnet.service.db]
vip = "none"
check = "exec:pg_isready -q"

[network.appnet.service.web]
vip = "10.40.0.9,fd00:40::9"
port = ["53/udp", "80:8080"]
publish = ["8080:80", "published=443,target=8443,mode=host,host-ip=192.0.2.1,source=snat,proxy-protocol=v2,allow-from=192.0.2.0/24"]
spread = "random"
prefer = "local"
affinity = "600s"
reset-after = "0s"
check = "https:8443/up?full=1"
check-header = ["host:shop.example"]
check-status = 204
check-body = "ok"
check-interval = "1500ms"
check-timeout = "2s"
check-rise = 2
check-fall = 5
slow-start = "30s"
label = ["team=shop"]

[[network.appnet.policy]]
action = "allow"
from = "api,env=a%2Cb"
to = "role=db"
port = ["53/udp", "5432"]

[[network.appnet.policy]]
action = "deny"
to-cidr = ["0.0.0.0/0"]
audit = true

[network.lan]
driver = "macvlan"
subnet = ["192.0.2.0/24"]
opt = ["macvlan_mode=vepa", "parent=eth0"]

[network.quiet]
driver = "bridge"
subnet = ["10.41.0.0/24"]
internal = true
"#;

/// Returns the cluster that declares the same as `text`. `owner` has created its objects.
fn cluster(text: &str, owner: Option<&str>) -> Current {
    let mark = || owner.map(|owner| (OWNER_LABEL.to_owned(), owner.to_owned()));
    let suffix = owner.map_or_default(|owner| format!("-{owner}"));
    let existing = read(text).unwrap().networks.into_iter().map(|mut entry| {
        entry.request.labels.extend(mark());
        entry.services.iter_mut().for_each(|(_, service)| service.labels.extend(mark()));
        let name = |place: Place| format!("deny-{}{suffix}", place.line).parse().unwrap();
        Existing {
            network: validate::network(&entry.request).unwrap(),
            settings: entry.settings,
            metrics: entry.metrics,
            containers: Vec::new(),
            services: entry.services.into_iter().map(|(_, service)| service).collect(),
            policies: entry.policies.into_iter().map(|(place, it)| (name(place), it)).collect(),
        }
    });
    Current(existing.collect())
}

/// Returns the steps that apply `text` with pruning, or the problems with their lines.
fn outcome(text: &str, current: &Current) -> Vec<String> {
    outcome_with(text, current, Options { prune: true, adopt: false })
}

fn outcome_with(text: &str, current: &Current, options: Options) -> Vec<String> {
    match read(text).and_then(|manifest| plan(&manifest, current, options)) {
        Ok(plan) => plan.steps.iter().map(ToString::to_string).collect(),
        Err(mut problems) => {
            problems.sort();
            problems.iter().map(|it| format!("{}: {}", it.line.unwrap_or(0), it.message)).collect()
        }
    }
}

/// Returns the file `text` with the default owner.
fn owned(text: &str) -> String {
    format!("owner = 'default'\n{text}")
}

#[track_caller]
fn assert_starts(found: &[String], expected: &[&str]) {
    let matches = found.iter().zip(expected).all(|(found, start)| found.starts_with(start));
    assert!(matches && found.len() == expected.len(), "{found:#?}");
}

#[test]
fn export_reproduces_every_key_and_applies_without_changes() {
    for owner in [None, Some("default"), Some("shop")] {
        let current = cluster(COMPLETE, owner);
        assert_eq!(write(&current), COMPLETE);
        assert_starts(&outcome(COMPLETE, &current), &[]);
    }
}

#[test]
fn only_the_owner_turns_metrics_off_by_omission() {
    let enabled = "[network.app]\nmetrics = true";
    let update = "update network app: metrics";
    assert_starts(&outcome(enabled, &Current::default()), &["create network app", update]);

    let omitted = owned("[network.app]");
    assert_starts(&outcome(&omitted, &cluster(enabled, Some("default"))), &[update]);
    assert_starts(&outcome(&omitted, &cluster(enabled, None)), &[]);
    assert_starts(&outcome("[network.app]\nmetrics = false", &cluster(enabled, None)), &[update]);
}

#[test]
fn complete_file_has_every_option_of_the_create_commands() {
    let root = <crate::Cli as clap::CommandFactory>::command();
    for path in [["network", "create"], ["service", "create"], ["policy", "deny"]] {
        let command = path.iter().fold(&root, |at, name| at.find_subcommand(name).unwrap());
        for option in command.get_arguments().filter_map(clap::Arg::get_long) {
            let is_exported = COMPLETE.contains(&format!("\n{option} = "));
            // Only an allow policy can have domains.
            let is_exempt =
                ["network", "ipv6", "dry-run", "force", "to-domain", "resolve", "to-host"]
                    .contains(&option);
            assert!(is_exported || is_exempt, "{path:?} --{option}");
        }
    }
}

#[test]
fn every_syntax_error_is_reported_with_its_line() {
    let text = r#"owner = 5
[network.app]
subnet = "10.0.0.0/33"
internal = "yes"
subnets = []
[network.app.service.web]
port = ["80", "http"]
spread = ["hash", "random"]
[network.app.service.WEB]
[network.app.service.api]
label = { a = "b" }
[[network.app.policy]]
to = "db"
[[network.app.policy]]
action = "deny"
from = "a,b"
[services.web]
"#;
    assert_starts(
        &outcome(text, &Current::default()),
        &[
            "1: invalid owner",
            "3: invalid subnet",
            "4: internal must be true or false",
            "5: unknown key `subnets`",
            "7: invalid port",
            "8: invalid spread",
            "9: service web is declared twice",
            "11: label must be a string",
            "12: missing key `action`",
            "16: --from: invalid selector",
            "17: unknown key `services`",
        ],
    );
    assert_starts(&outcome("[network.app]\n\ninternal = tru", &Current::default()), &["3: "]);
}

#[test]
fn conflicts_are_found_before_any_change() {
    let current = cluster("[network.old]\n[network.old.service.web]\npublish = '80'", None);
    let text = r#"[network.old]
encrypted = true
subnet = "10.9.0.0/24"
[network.new]
internal = true
[network.new.service.a]
publish = "81"
[network.open.service.b]
vip = "10.9.0.1"
publish = "80:8080"
[network.wrong]
opt = "mtu=1"
"#;
    assert_starts(
        &outcome(text, &current),
        &[
            "2: cannot change encrypted of network old",
            "3: cannot change subnet of network old",
            "7: cannot publish ports",
            "9: VIP 10.9.0.1 is outside",
            "10: host port 80/tcp is also published by service web",
            "12: invalid option mtu=1",
        ],
    );
}

#[test]
fn omitted_network_keys_match_an_existing_network() {
    let current = cluster(COMPLETE, Some("infra"));
    let text = "[network.appnet]\nipv6 = true\n[network.lan]\n[network.quiet.service.new]";
    assert_starts(&outcome(text, &current), &["create service new on quiet"]);
    let text = "[network.appnet]\nencrypted = false\n[network.quiet]\nipv6 = true";
    assert_starts(&outcome(text, &current), &["2: cannot change encrypted", "3: cannot change"]);
}

#[test]
fn choice_of_clear_text_is_applied_and_exported() {
    let undecided = "[network.app]";
    let chosen = "[network.app]\nencrypted = false";
    let exported_by_0_8_0 = "[network.app]\nlabel = ['weft.encrypted=false']";

    for text in [chosen, exported_by_0_8_0] {
        assert_starts(
            &outcome(text, &cluster(undecided, None)),
            &["update network app: encrypted"],
        );
        assert_starts(&outcome(text, &cluster(chosen, None)), &[]);
        assert!(write(&cluster(text, None)).ends_with("\nencrypted = false\n"));
    }
    assert_starts(&outcome(undecided, &cluster(chosen, None)), &[]);
    assert!(!write(&cluster(undecided, None)).contains("encrypted"));
}

#[test]
fn docker_key_switches_an_existing_network() {
    let file = |keys: &str| format!("[network.app]\n{keys}");
    let (plain, switch) = ("label = 'weft.docker=true'", &["update network app: docker"][..]);
    let both = "label = ['weft.docker=true', 'weft.docker.gateway=true']";
    for (before, after, expected) in [
        ("subnet = '10.32.0.0/24'", "", &[][..]),
        ("subnet = '10.32.0.0/24'", "docker = true", switch),
        ("label = 'a=b'", "label = 'a=b'\ndocker = true", switch),
        (plain, "docker = true", switch),
        ("docker = true", "docker = false", switch),
        ("docker = true", "", &[]),
        ("docker = true", plain, &[]),
        (both, both, &[]),
        (both, "docker = true", &[]),
        ("internal = true\ndocker = true", "docker = true", &[]),
        ("", "driver = 'bridge'\ndocker = true", &["3: --docker needs the overlay driver"]),
    ] {
        assert_starts(&outcome(&file(after), &cluster(&file(before), Some("default"))), expected);
    }
}

#[test]
fn restored_transient_network_gets_the_gateway_as_a_setting() {
    let file = "[network.app]\nopt = 'transient'\ndocker = true";
    let steps = outcome(file, &cluster("[network.other]", None));
    assert_starts(&steps, &["create network app", "update network app: docker"]);
}

#[test]
fn ports_are_released_first_and_access_never_widens_on_the_way() {
    let before = r#"[network.app]
label-ports = "90"
service.a.publish = "80"
service.b.publish = "81"
service.c.publish = "82"
service.d.publish = "target=83,allow-from=192.0.2.0/24"
policy = [{ action = "deny", to = "a" }, { action = "allow", to = "a", port = 80 }]
[network.gone]
"#;
    let after = r#"[network.app]
service.a.publish = "81"
service.b.publish = "80"
service.d.publish = "83"
policy = [{ action = "deny" }, { action = "allow", to = "b" }, { action = "deny", to = "*" }]
[network.new.service.e]
publish = "82"
"#;
    assert_starts(
        &outcome(&owned(after), &cluster(before, Some("default"))),
        &[
            "create network new",
            "create policy (action=allow to=b) on app",
            "create policy (action=deny) on app",
            "update service a on app: publish",
            "update service b on app: publish",
            "update service d on app: publish",
            "remove service c on app",
            "update service a on app: publish",
            "update service b on app: publish",
            "update service d on app: publish",
            "create service e on new",
            "update network app: label-ports",
            "remove policy (action=allow to=a port=80) on app",
            "remove policy (action=deny to=a) on app",
            "remove network gone",
        ],
    );
}

#[test]
fn prune_removes_only_objects_of_the_same_owner() {
    assert_starts(&outcome("owner = 'default'", &cluster(COMPLETE, None)), &[]);
    let mut current = cluster(COMPLETE, Some("shop"));
    assert_starts(&outcome("owner = 'default'", &current), &[]);
    assert_starts(&outcome("owner = 'blog'", &current), &[]);
    assert_eq!(outcome("owner = 'shop'", &current).len(), 7);
    assert_starts(&outcome_with("owner = 'shop'", &current, Options::default()), &[]);

    current.0[0].services[0].labels.clear();
    current.0[1].containers.push(weft_control::request::Description {
        name: "box".parse().unwrap(),
        aliases: Vec::new(),
        service: None,
        labels: Default::default(),
    });
    assert_starts(
        &outcome("owner = 'shop'", &current),
        &[
            "0: cannot prune network appnet: it still has service db",
            "0: cannot prune network lan: it still has attached containers",
        ],
    );
}

#[test]
fn deleted_allow_or_service_needs_prune() {
    let without_prune = |text: &str, before: &str, owner| {
        outcome_with(text, &cluster(before, owner), Options::default())
    };
    let emptied = "owner = 'shop'\n[network.app]";

    for object in ["policy = [{ action = 'allow', to = 'db' }]", "service.db.publish = '5432'"] {
        let before = format!("[network.app]\n{object}");
        let refusal = without_prune(emptied, &before, Some("shop"));
        assert_starts(&refusal, &["0: the file does not declare"]);
        assert!(refusal[0].ends_with("apply with --prune"), "{refusal:?}");
        assert_starts(&outcome(emptied, &cluster(&before, Some("shop"))), &["remove"]);

        assert_starts(&without_prune(emptied, &before, Some("blog")), &[]);
        assert_starts(&without_prune(emptied, &before, None), &[]);
    }

    let deny = "[network.app]\npolicy = [{ action = 'deny' }]";
    assert_starts(&without_prune(emptied, deny, Some("shop")), &[]);
}

#[test]
fn file_without_owner_removes_nothing() {
    let emptied = "[network.app]";
    for (declared, refusal, step) in [
        ("service.db = {}", "0: the file has no owner, so --prune", "remove service"),
        ("policy = [{ action = 'deny' }]", "0: the file has no owner, so --prune", "remove policy"),
        ("[network.other]", "0: the file has no owner, so --prune", "remove network"),
        ("label-ports = '80'", "1: the file has no owner, so it cannot reset", "update network"),
        ("docker-api = 'a.'", "1: the file has no owner, so it cannot reset", "update network"),
        ("metrics = true", "1: the file has no owner, so it cannot reset", "update network"),
    ] {
        let before = format!("{emptied}\n{declared}");
        let current = cluster(&before, Some("default"));
        assert_starts(&outcome(&before, &current), &[]);

        let found = outcome(emptied, &current);
        assert_starts(&found, &[refusal]);
        let remedy = found[0].split('`').nth(1).unwrap();
        assert_starts(&outcome(&format!("{remedy}\n{emptied}"), &current), &[step]);
    }

    let current = cluster("[network.app]\nlabel-ports = '80'", Some("default"));
    assert_starts(&outcome("[network.app]\nlabel-ports = []", &current), &["update network"]);
}

#[test]
fn file_with_a_new_owner_adopts_only_what_it_declares() {
    let blog = "[network.app]\nservice.blog = {}\npolicy = [{ action = 'allow', to = 'blog' }]";
    let current = cluster(&format!("{blog}\nservice.shop = {{}}"), Some("default"));
    let refusal = outcome_with(blog, &current, Options::default());
    assert_starts(&refusal, &["0: the file does not declare service shop on app"]);
    assert!(refusal[0].ends_with("with only --adopt"), "{refusal:?}");

    let steps = ["create policy", "remove policy", "update service blog on app: owner"];
    for prune in [false, true] {
        let options = Options { prune, adopt: true };
        assert_starts(&outcome_with(&format!("owner = 'blog'\n{blog}"), &current, options), &steps);
    }
}

#[test]
fn export_has_a_deny_within_an_allow_only_as_a_comment() {
    let policy = |keys: &str| format!("[[network.app.policy]]\n{keys}\n");
    let stored = ["action = 'allow'\nfrom = 'web'", "action = 'deny'\nfrom = 'web'\nto = 'db'"];
    let text = stored.map(policy).concat() + &policy("action = 'deny'");

    let exported = write(&cluster(&text, None));
    assert!(exported.contains("# to = \"db\"\n"), "{exported}");
    assert_starts(
        &outcome(&exported, &Current::default()),
        &["create network", "create policy (action=allow", "create policy (action=deny)"],
    );
}

#[test]
fn named_owner_does_not_rely_on_the_policy_of_another() {
    let text = "owner = 'blog'\n[[network.app.policy]]\naction = 'deny'";
    assert_starts(&outcome(text, &cluster(text, Some("shop"))), &["create policy"]);
    assert_starts(&outcome(text, &cluster(text, None)), &[]);
}

#[test]
fn empty_array_never_means_all() {
    let policy = "[[network.app.policy]]\naction = 'allow'";
    let (service, network) = ("\n[network.app.service.web]", "\n[network.app]");
    for (table, keys) in [
        (policy, &["from", "to", "to-cidr", "resolve", "port"][..]),
        (service, &["port"]),
        (network, &["ip-range", "icc"]),
    ] {
        for key in keys {
            let found = outcome(&format!("{table}\n{key} = []"), &Current::default());
            assert_starts(&found, &[&format!("3: {key} is empty")]);
            let found = outcome(&format!("{table}\n{key} = ''"), &Current::default());
            assert_starts(&found, &["3: "]);
        }
    }
    let text = format!("{service}\npublish = 'target=80,allow-from='");
    assert_starts(&outcome(&text, &Current::default()), &["3: invalid publish"]);
    let text = "[network.app]\nlabel-ports = []\npolicy = []\nservice.web.publish = []";
    assert_starts(&outcome(text, &Current::default()), &["create network", "create service"]);
}

#[test]
fn file_without_keys_prunes_nothing() {
    let current = cluster("[[network.app.policy]]\naction = 'deny'", Some("default"));
    for text in ["", "# comment\n", "[network]"] {
        assert_starts(&outcome(text, &current), &["0: the file has no owner"]);
        assert_starts(&outcome_with(text, &current, Options::default()), &[]);
    }
    assert_starts(&outcome("owner = 'default'", &current), &["remove policy", "remove network"]);
}

#[test]
fn policy_limit_counts_distinct_policies() {
    let policy = |n: usize| format!("[[network.app.policy]]\naction = 'deny'\nto = 'n={n}'\n");
    let full: String = (1..=2048).chain([1]).map(policy).collect();
    assert_eq!(read(&full).unwrap().networks[0].policies.len(), 2048);
    let found = outcome(&(full + &policy(2049) + &policy(2050)), &Current::default());
    assert_starts(&found, &["6148: network app exceeds the limit"]);
}

#[test]
fn vip_of_two_services_is_refused() {
    let text = "[network.app]\nsubnet = '10.9.0.0/24'\nservice.a.vip = '10.9.0.9'\n\
                service.b.vip = '10.9.0.9'";
    assert_starts(&outcome(text, &Current::default()), &["4: VIP 10.9.0.9 is also"]);
}

const MANUAL: &str = "[network.app]
service.kept = {}
service.old.publish = '80'
[[network.app.policy]]
action = 'deny'
[[network.app.policy]]
action = 'allow'
[network.other.service.db]";
const EDITED: &str =
    "owner = 'default'\n[network.app]\nservice.kept = {}\npolicy = [{ action = 'deny' }]";

#[test]
fn undeclared_objects_on_declared_networks_are_listed() {
    let listed = |owner, prune| {
        let manifest = read(EDITED).unwrap();
        let plan = plan(&manifest, &cluster(MANUAL, owner), Options { prune, adopt: false });
        let found = warnings(&manifest, &plan.unwrap(), &Default::default());
        found.into_iter().map(|problem| problem.message).collect::<Vec<_>>()
    };
    assert_starts(&listed(None, true), &["service old on app", "policy deny-6 (action=allow) on"]);
    assert_starts(&listed(Some("default"), true), &[]);
    for (owner, remedy) in [(None, "apply with --adopt"), (Some("shop"), "owner shop")] {
        let found = listed(owner, false);
        assert!(found.len() == 2 && found.iter().all(|it| it.ends_with(remedy)), "{found:?}");
    }
}

#[test]
fn adoption_covers_only_ownerless_objects_on_declared_networks() {
    let adopted = |owner, prune| {
        outcome_with(EDITED, &cluster(MANUAL, owner), Options { prune, adopt: true })
    };
    let steps = [
        "create policy (action=deny)",
        "remove policy (action=deny)",
        "update service kept on app: owner",
        "remove service old",
        "remove policy (action=allow)",
    ];
    assert_starts(&adopted(None, false), &steps[..3]);
    assert_starts(&adopted(None, true), &steps);
    assert_starts(&adopted(Some("shop"), true), &[]);
}

const RACE: &str = "[network.app]\nservice.web = {}\npolicy = [{ action = 'deny' }]";

/// Returns a run of [`RACE`] that has passed its dry run, and its steps for an empty network.
fn checked_run() -> (Run, Current, Vec<Step>) {
    let mut run = Run::new(read(RACE).unwrap(), Options::default());
    let empty = cluster("[network.app]", None);
    assert_matches!(run.next(&empty), Ok(Next::Check(_)));
    run.checked();
    let Ok(Next::Send(steps)) = run.next(&empty) else { panic!("expected steps") };
    (run, empty, steps)
}

#[test]
fn step_that_another_run_made_first_is_no_failure() {
    let (mut run, _, steps) = checked_run();
    run.sent(steps[0].clone());
    run.failed(steps[1].clone(), true);
    let Ok(Next::Done(plan)) = run.next(&cluster(RACE, Some("default"))) else { panic!() };
    assert_starts(&plan.steps.iter().map(Step::to_string).collect::<Vec<_>>(), &["create policy"]);
}

#[test]
fn run_without_progress_fails() {
    for (may_pass, attempts) in [(Some(false), 1), (Some(true), 4), (None, 4)] {
        let (mut run, empty, steps) = checked_run();
        let failure = (1..10).find_map(|attempt| {
            match may_pass {
                Some(may_pass) => run.failed(steps[0].clone(), may_pass),
                None => steps.iter().for_each(|step| run.sent(step.clone())),
            }
            Some((attempt, matches!(run.next(&empty).err()?, Failure::Refused(_))))
        });
        assert_eq!(failure, Some((attempts, may_pass.is_some())));
    }
}
