use std::path::Path;

use serde_json::{Value, from_value, json};
use weft_shell::command;

use super::{
    guards::check_running_data,
    plan::{Plan, deploy_command},
};
use crate::{
    fixture::{cluster, project, store},
    place::{
        drift, guards,
        layout::Layout,
        notes,
        placement::{Earlier, Placement},
        request::Request,
    },
    read::{host_state::HostState, hosts::Readiness},
    review::advice::Advice,
};

/// Is part of each report in which data has to move.
const MOVE: &str = "must move";

#[test]
fn only_named_services_move() {
    let mut site = Site::shop(["bridge db web", "", ""]);
    site.expect("", &["db=h1 web=h1;", "recreates p-db-1 and p-web-1 on h1"]);
    site.expect("web=h2,H3", &["db=h1 web=h2,h3;"]);
    site.state.hosts.swap(0, 1);
    site.expect("", &["db=h1 web=h2,h3;"]);
}

#[test]
fn containers_on_a_former_network_are_recreated() {
    let mut site = Site::shop(["weft db web", "", ""]);
    site.expect("", &["recreates no container"]);
    site.state.hosts[0].part.containers[0].networks = ["former".into()].into();
    site.expect("", &["recreates p-db-1 on h1"]);
}

#[test]
fn notes_omit_what_every_host_has() {
    let web = json!({
        "ports": [{"target": 80, "published": "80", "protocol": "tcp"}],
        "volumes": [{"type": "bind", "source": "/run/weft/docker-api/p", "target": "/api"}],
    });
    let mut site = Site::new(json!({"web": web}), [""; 3]);
    assert!(!site.expect("web=h1,h2", &["will publish"]).contains("/run/weft"));
    assert!(!site.expect("web=h1,h2,h3", &["web=h1,h2,h3;"]).contains("will publish"));
}

#[test]
fn bad_requests_are_refused() {
    let mut site = Site::shop([""; 3]);
    site.expect("web=h4", &["no host h4"]);
    site.expect("wen=h2", &["no service wen; it has db and web"]);
    site.expect("web=h2 web=h3", &["twice"]);
    for (readiness, error) in
        [(Readiness::WithoutDocker, "start Docker"), (Readiness::WithoutFile, "lacks its file")]
    {
        site.state.hosts[1].readiness = readiness;
        site.expect("web=h2", &[error]);
    }
    for text in ["", "web", "web=", "=h1", "web=h1,", "web=h1,db=h2"] {
        assert!(text.parse::<Request>().is_err(), "{text}");
    }
}

#[test]
fn group_moves_as_one() {
    let mut site = Site::new(json!({"db": store(), "backup": store(), "web": {}}), [""; 3]);
    site.expect("db=h2 backup=h3", &["but db shares data with backup"]);
    site.expect("db=h2", &["backup=h2 db=h2 web=h1;", "because db shares data with backup"]);
    site.services["web"] = json!({"pid": "service:db"});
    site.expect("", &["web uses a namespace of db; move them together"]);
}

#[test]
fn data_moves_only_after_a_stop() {
    for name in ["db", "cache"] {
        let mut site = Site::new(json!({"db": store(), "cache": {}}), ["weft db cache", "", ""]);
        site.expect(&format!("{name}=h2"), &["in use on h1; run `deploy --place"]);
        site.state = cluster(["weft -db -cache", "", ""]);
        // Until a deployment has run, the data is on the first host.
        for host in ["h2", "h2", "h3"] {
            site.expect(&format!("{name}={host}"), &[MOVE, &format!("--place {name}={host}")]);
        }
        assert!(!site.expect(&format!("{name}=h1"), &["cache=h1 db=h1;"]).contains(MOVE));
    }
}

#[test]
fn pending_move_is_printed_until_the_new_host_has_run() {
    let mut site = Site::shop(["weft -db web", "", ""]);
    for requests in ["db=h2", "web=h2", ""] {
        site.expect(requests, &[MOVE, "--place db=h2"]);
    }

    site.state = cluster(["weft -db", "weft -db", ""]);
    assert!(!site.expect("", &["db=h2"]).contains("--place db"));
}

#[test]
fn volume_of_a_container_that_never_started_moves() {
    let mut site = Site::new(json!({"cache": {}}), ["weft cache", "", ""]);
    site.expect("", &["cache=h1;"]);
    site.state.hosts[0].part.containers[0].state = "created".into();
    site.expect("cache=h2", &[MOVE]);
}

#[test]
fn installation_that_is_down_or_on_a_former_host_is_left_alone() {
    let mut site = Site::shop(["weft -db web", "weft db", "weft web"]);
    site.state.hosts[1].part.containers.clear();
    assert!(!site.expect("web=h1", &["db=h1 web=h1;"]).contains("do not copy"));
    site.state = cluster(["weft db web", "", "bridge db web"]);
    site.expect("", &["do not copy"]);
}

#[test]
fn filled_volume_on_the_new_host_is_left_to_deploy() {
    let mut site = Site::shop(["weft -db web", "weft db", ""]);
    site.state.hosts[1].part.containers.clear();
    site.expect("db=h2", &[MOVE]);
}

#[test]
fn data_stays_on_a_host_that_does_not_respond() {
    let mut site = Site::shop([""; 3]);
    site.expect("db=h2", &["db=h2"]);

    site.state.hosts[1].readiness = Readiness::Unreachable;
    site.state.hosts[1].part.docker = false;
    site.expect("db=h3", &["cannot check that db has stopped on h2"]);
    site.expect("web=h3", &["db=h2 web=h3;", "on h2 are not checked"]);
}

#[test]
fn second_copy_of_data_is_named() {
    let text = Site::shop(["weft db web", "", ""])
        .expect("db=h1,h2", &["separate data on each of h1 and h2"]);
    assert!(!text.contains(MOVE), "{text}");
}

#[test]
fn other_installation_is_not_taken_over() {
    for here in ["", "bridge db web"] {
        Site::shop([here, "weft db web", ""])
            .expect("", &["another installation of project p is on h2; if"]);
    }
    let mut site = Site::shop(["bridge db web", "bridge db web", ""]);
    site.expect("web=h2", &["is on h2; if"]);
    site.expect("web=h3", &["db=h1 web=h3;", "do not copy"]);
}

#[test]
fn adopted_services_keep_their_hosts() {
    let services = json!({"db": store(), "job": {}, "web": {}});
    let mut site = Site::new(services, ["weft web", "weft db", "weft"]);
    site.earlier.proposed =
        from_value(json!({"db": ["h2"], "job": ["h3"], "web": ["h1"]})).unwrap();

    let text = site.expect("", &["db=h2 job=h3 web=h1;"]);

    assert!(text.ends_with("\n  deploy"), "{text}");
}

#[test]
fn adoption_needs_the_host_of_uncertain_data() {
    let adopt = |hosts, requests, expected| {
        let mut site = Site::shop(hosts);
        site.earlier.proposed.insert("db".into(), vec!["h2".into()]);
        assert!(!site.expect(requests, &[expected]).contains(MOVE));
    };
    adopt(["weft web", "", "weft -db"], "", "db=h3 web=h1;");
    adopt(["weft web", "weft", ""], "", "cannot find its container");
    adopt(["weft web", "weft", ""], "db=h2", "db=h2 web=h1;");
    adopt(["bridge db web", "weft db", ""], "", "containers on h1 and h2");
    adopt(["bridge -db web", "weft db", ""], "db=h2", "db=h2 web=h1;");
}

#[test]
fn renamed_service_stays_with_its_volume() {
    let mut site = Site::shop(["weft web", "weft db", ""]);
    site.expect("", &["db=h2"]);
    site.services = json!({"postgres": store(), "web": {}});
    site.expect("postgres=h3", &["docker stop p-db-1"]);
    site.expect("", &["postgres=h2 web=h1;"]);
}

#[test]
fn service_that_started_everywhere_is_a_problem_until_it_is_named() {
    let mut site = Site::shop(["weft web", "weft db", ""]);
    site.expect("", &["db=h2"]);

    site.services["cron"] = json!({});
    site.state = cluster(["weft web cron", "weft db cron", ""]);
    for _ in 0..2 {
        site.expect("", &["cron started on h1 and h2"]);
    }
    assert!(!site.expect("cron=h2", &["cron=h2 "]).contains("started"));
}

#[test]
fn replaced_host_gets_data_only_by_name() {
    let mut site = Site::shop([""; 3]);
    site.expect("db=h2 web=h2", &["db=h2"]);
    site.state.hosts[1].id = [7; 16].into();
    assert!(site.write(None).unwrap().contains("removed or replaced"));
    assert!(!json!(site.earlier.record).to_string().contains("0707"));
    site.expect("", &["its host h2 has left"]);
    assert!(!site.expect("db=h2", &["db=h2 web=h2;"]).contains("replaced"));
}

#[test]
fn move_names_what_stays_behind() {
    let bind = |source| json!([{"type": "bind", "source": source, "read_only": true}]);
    let web = json!({
        "volumes": bind("/opt/certs"), "devices": ["/dev/a:/dev/a", {"source": "/dev/b"}],
        "logging": {"driver": "syslog", "options": {"syslog-address": "tcp://127.0.0.1:514"}},
        "ports": [{"published": "80", "target": 8080, "protocol": "tcp"}],
    });
    let services = json!({
        "web": web,
        "proxy": {"volumes": bind("/var/run/docker.sock")},
        "stats": {"network_mode": "host"},
        "worker": {"extra_hosts": ["host.docker.internal=host-gateway"]},
    });

    let mut site = Site::new(services, [""; 3]);
    site.state.hosts[1].part.taken_ports.insert("80/tcp".into());
    site.expect(
        "web=h2",
        &[
            "read /opt/certs, which weft does not copy",
            "/dev/a, /dev/b and the log address tcp://127.0.0.1:514",
            "80:8080/tcp only on h2",
            "another container publishes 80/tcp",
            "socket, so it loses sight of web",
            "stats uses its host's network, so it loses sight of web",
            "worker has `host-gateway`, which does not lead to the ports of web",
        ],
    );
}

#[test]
fn data_without_containers_moves() {
    let mut site = Site::new(json!({"db": binding("/p/data", "/data")}), [""; 3]);
    site.state.directories.insert("/p/data".into());
    site.state.stored.insert("/p/data".into());

    site.expect("db=h2", &["The data of db must move", "deploy --place db=h2"]);
}

#[test]
fn pending_move_is_remembered_without_containers() {
    let mut site = Site::shop(["weft", "", ""]);
    site.state.hosts[0].part.empty_volumes.clear();
    site.expect("db=h3", &[MOVE]);

    site.expect("", &[MOVE, "deploy --place db=h3"]);
    site.expect("web=h2", &[MOVE, "--place web=h2 --place db=h3"]);
}

#[test]
fn only_a_service_with_data_has_to_wait_for_the_deployment() {
    let mut site = Site::shop(["weft -db web", "", ""]);
    assert!(!site.expect("web=h2", &["db=h1 web=h2;", "deploy --place web=h2"]).contains(MOVE));
    site.expect("db=h2", &[MOVE, "deploy --place db=h2"]);
}

#[test]
fn only_local_storage_and_sockets_tie_services() {
    for (service, expected) in [
        (json!({"volumes": [{"type": "volume", "source": "nfs"}]}), "a=h1 b=h2;"),
        (binding("/nas/media", "/media"), "a=h1 b=h2;"),
        (binding("/nas/app.sock", "/app.sock"), "or remove that from the project"),
        (binding("/p/app.conf", "/etc/app.conf"), "add :ro to those mounts or use network storage"),
    ] {
        let mut site = Site::new(json!({"a": service, "b": service}), [""; 3]);
        site.state.shared_paths = ["/nas/media".into(), "/nas/app.sock".into()].into();
        site.expect("a=h1 b=h2", &[expected]);
    }
}

#[test]
fn external_network_ties_services_only_if_it_exists() {
    let mut project = project(json!({"db": {}, "web": {}}));
    project.networks.get_mut("default").unwrap().external = true;

    for (hosts, groups) in [(["bridge", "", ""], 1), (["", "bridge", ""], 1), (["", "", ""], 2)] {
        let state = cluster(hosts);
        assert_eq!(Layout::new(&project, &state, "").groups().len(), groups, "{hosts:?}");
    }
}

#[test]
fn duplicate_of_an_unnamed_service_is_reported() {
    let site = || Site::new(json!({"db": store(), "worker": store()}), ["weft db worker", "", ""]);
    site().expect("worker=h1,h2", &["you did not name db", "add --place db=h1,h2"]);

    let text = site().expect("worker=h1,h2 db=h1,h2", &["db has separate data"]);
    assert!(!text.contains("did not name"), "{text}");
}

#[test]
fn dormant_service_causes_no_refusal() {
    let tool = disabled(binding("/p", "/app"));
    let services = json!({"css": tool, "js": tool, "web": binding("/p/public", "/public")});
    let mut site = Site::new(services, ["bridge web", "", ""]);
    site.state.directories = ["/p".into(), "/p/public".into()].into();
    site.state.stored.insert("/p".into());
    site.state.disabled = ["css".into(), "js".into()].into();

    let text = site.expect("web=h1,h2", &["css=h1,h2 js=h1,h2 web=h1,h2;"]);

    assert!(!text.contains("did not name"), "{text}");
}

#[test]
fn dormant_service_follows_its_data_and_ties_nothing() {
    let mut backup = disabled(store());
    backup["volumes"].as_array_mut().unwrap().push(binding("/p/up", "/up")["volumes"][0].take());
    let services = json!({"backup": backup, "db": store(), "web": binding("/p/up", "/up")});
    let mut site = Site::new(services, ["weft -db -web", "", ""]);
    site.state.disabled.insert("backup".into());

    site.expect("web=h2", &["backup=h1 db=h1 web=h2;", "backup has other hosts than web"]);
    site.expect("db=h3", &["backup=h3 db=h3 web=h2;"]);
    // The note's remedy names the service, which restores its ties.
    site.expect("backup=h2", &["backup=h2 db=h2 web=h2;"]);
}

#[test]
fn dormant_service_stays_with_its_own_data() {
    let services = json!({"archive": disabled(store()), "web": {}});
    let mut site = Site::new(services, ["weft web", "weft db", ""]);
    site.state.hosts[1].part.containers.clear();
    site.expect("", &["cannot find its container"]);

    site.state.disabled.insert("archive".into());
    site.expect("web=h3", &["archive=h2 web=h3;"]);
}

#[test]
fn disabled_service_keeps_its_ties_while_it_has_a_container_or_a_dependent() {
    let job = json!({"profiles": ["tools"], "depends_on": {"backup": {}}});
    let services = json!({"backup": disabled(store()), "db": store(), "job": job});

    for (containers, members) in [("weft", 1), ("weft -backup", 2), ("weft -job", 2)] {
        let mut state = cluster(["", containers, ""]);
        state.disabled = ["backup".into(), "job".into()].into();
        let project = project(services.clone());

        assert_eq!(Layout::new(&project, &state, "").groups()[0].len(), members, "{containers}");
    }
}

#[test]
fn fixed_mac_address_allows_one_host() {
    let mut site = Site::new(json!({"web": {"mac_address": "02:00:00:00:00:07"}}), [""; 3]);
    site.expect("web=h1,h2", &["fixed address 02:00:00:00:00:07, so it can run on only one host"]);
    site.expect("web=h2", &["web=h2;"]);
}

#[test]
fn weft_network_without_an_override_shows_that_it_is_missing() {
    let project = project(json!({"web": {}}));

    assert!(drift::missing_override(&project, &cluster(["bridge web", "", ""])).is_none());
    assert!(drift::missing_override(&project, &cluster(["weft web", "", ""])).is_some());
}

fn disabled(mut service: Value) -> Value {
    service["profiles"] = json!(["tools"]);
    service
}

fn binding(source: &str, target: &str) -> Value {
    json!({"volumes": [{"type": "bind", "source": source, "target": target}]})
}

struct Site {
    services: Value,
    state: HostState,
    earlier: Earlier,
}

impl Site {
    fn new(services: Value, hosts: [&str; 3]) -> Self {
        Self { services, state: cluster(hosts), earlier: Earlier::default() }
    }

    fn shop(hosts: [&str; 3]) -> Self {
        Self::new(json!({"db": store(), "web": {}}), hosts)
    }

    #[track_caller]
    fn expect(&mut self, requests: &str, parts: &[&str]) -> String {
        let requests: Vec<_> =
            requests.split_whitespace().map(|text| text.parse().unwrap()).collect();
        let text = self.write(Some(&requests)).unwrap_or_else(|error| error.to_string());
        assert!(parts.iter().all(|part| text.contains(part)), "expected {parts:?} in:\n{text}");
        text
    }

    /// Returns the placement, the advice and the plan.
    fn write(&mut self, requests: Option<&[Request]>) -> anyhow::Result<String> {
        let project = project(self.services.clone());
        let layout = Layout::new(&project, &self.state, "");
        let placement = Placement::new(&layout, &self.earlier, requests)?;

        let directory = Path::new("/p");
        let deploy = deploy_command(command!("deploy"), &placement);
        guards::check_hosts(&placement)?;
        check_running_data(&placement, &deploy)?;

        let mut advice = notes::all(&placement, directory);
        advice.extend(notes::recreated(&placement, &[]));
        advice.extend(drift::of_record(&layout, &placement.record));

        let by_name = placement.record.by_name();
        let places = by_name.iter().map(|(name, hosts)| format!("{name}={}", hosts.join(",")));
        let mut text = places.into_iter().collect::<Vec<_>>().join(" ") + ";";
        for Advice { problem, remedy, .. } in advice {
            text += &format!("\n{problem} → {remedy}");
        }
        let plan = Plan::new(&placement, &deploy, Path::new("override.yaml"), directory);
        text += &plan.lines().join("\n");

        self.earlier.record = Some(placement.record);
        Ok(text)
    }
}
