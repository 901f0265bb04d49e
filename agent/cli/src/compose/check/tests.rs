use std::path::Path;

use serde_json::{Value, json};
use weft_model::command;

use crate::compose::{
    by_hand::{self, directory_copy, leftovers, steps},
    fixture::{cluster, project, store},
    place::{
        drift, guards,
        host_resources::Copier,
        layout::Layout,
        notes,
        placement::{Earlier, Placement},
        request::Request,
    },
    read::{host_state::HostState, hosts::Readiness},
    review::advice::Advice,
};

#[test]
fn only_named_services_move() {
    let mut site = Site::shop(["bridge db web", "", ""]);
    site.expect(
        "",
        &["db=h1 web=h1;", "recreates p-db-1 and p-web-1 on h1", "network rm p_default"],
    );
    site.expect("web=h2,H3", &["db=h1 web=h2,h3;"]);
    site.state.hosts.swap(0, 1);
    site.expect("", &["db=h1 web=h2,h3;"]);
}

#[test]
fn containers_on_a_former_network_are_recreated() {
    let mut site = Site::shop(["weft db web", "", ""]);
    assert!(!site.expect("", &["recreates no container"]).contains("--force-recreate"));
    site.state.hosts[0].part.containers[0].networks = ["former".into()].into();
    site.expect("", &["recreates p-db-1 on h1", "up -d --no-deps --force-recreate db\n"]);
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
    for (readiness, error) in [
        (Readiness::Outdated, "0.6.0"),
        (Readiness::WithoutDocker, "start Docker"),
        (Readiness::WithoutFile, "lacks its file"),
    ] {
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
    for (name, copy) in [("db", "-i -v p_data:/data"), ("cache", " p-cache-1)\":/data")] {
        let mut site = Site::new(json!({"db": store(), "cache": {}}), ["weft db cache", "", ""]);
        site.expect(&format!("{name}=h2"), &[&format!("run `compose stop {name}` there")]);
        site.state = cluster(["weft -db -cache", "", ""]);
        // Until the steps have run, the data is on the first host.
        for host in ["h2", "h2", "h3"] {
            site.expect(
                &format!("{name}={host}"),
                &["h1: docker run", &format!("| ssh {host} "), copy],
            );
        }
        assert!(!site.expect(&format!("{name}=h1"), &["cache=h1 db=h1;"]).contains("tar "));
    }
}

#[test]
fn pending_copy_is_printed_until_the_new_host_has_run() {
    let mut site = Site::shop(["weft -db web", "", ""]);
    for requests in ["db=h2", "web=h2", ""] {
        site.expect(requests, &["| ssh h2 "]);
    }
    site.state.hosts[0].part.containers.clear();
    site.expect("db=h2", &["| ssh h2 "]);
    site.state = cluster(["weft -db", "weft -db", ""]);
    for requests in ["db=h2", "db=h1"] {
        assert!(!site.expect(requests, &["no step copies"]).contains("tar "));
    }
}

#[test]
fn volume_of_a_container_that_never_started_is_copied() {
    let mut site = Site::new(json!({"cache": {}}), ["weft cache", "", ""]);
    site.expect("", &["cache=h1;"]);
    site.state.hosts[0].part.containers[0].state = "created".into();
    site.expect("cache=h2", &["-v 0abc:/data:ro"]);
}

#[test]
fn installation_that_is_down_or_on_a_former_host_is_left_alone() {
    let mut site = Site::shop(["weft -db web", "weft db", "weft web"]);
    site.state.hosts[1].part.containers.clear();
    site.expect("db=h2", &["h2 already has the volume p_data"]);
    site.expect("web=h1", &["h3: "]);
    site.state = cluster(["weft db web", "", "bridge db web"]);
    assert!(!site.expect("", &["do not copy"]).contains("h3: "));
}

#[test]
fn containers_with_a_profile_leave_the_bridge_too() {
    let services = json!({"a": {"profiles": ["x"]}, "b": {"profiles": ["y"]}});
    Site::new(services, ["bridge a -b", "", ""])
        .expect("", &["--profile '*' stop", "--profile x up", "--no-deps --force-recreate b"]);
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
    assert!(!text.contains("tar "), "{text}");
}

#[test]
fn other_installation_is_not_taken_over() {
    for here in ["", "bridge db web"] {
        Site::shop([here, "weft db web", ""])
            .expect("", &["another installation of project p is on h2; if"]);
    }
    let mut site = Site::shop(["bridge db web", "bridge db web", ""]);
    site.expect("web=h2", &["is on h2; if"]);
    assert!(!site.expect("web=h3", &["db=h1 web=h3;", "do not copy"]).contains("h2: "));
}

#[test]
fn adoption_needs_the_host_of_uncertain_data() {
    let adopt = |hosts, requests, expected| {
        let mut site = Site::shop(hosts);
        site.earlier.proposed.insert("db".into(), vec!["h2".into()]);
        assert!(!site.expect(requests, &[expected]).contains("tar "));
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
    });

    let mut site = Site::new(services, [""; 3]);
    site.state.hosts[1].part.taken_ports.insert("80/tcp".into());
    site.expect(
        "web=h2",
        &[
            "/opt/certs, /dev/a, /dev/b and the log address tcp://127.0.0.1:514",
            "80:8080/tcp only on h2",
            "another container publishes 80/tcp",
            "socket, so it loses sight of web",
            "network, so it loses sight of web",
        ],
    );
}

#[test]
fn data_without_containers_is_copied_from_the_host_that_has_it() {
    let mut site = Site::with_path("/p/data", "/data", [true, false, false]);
    for host in ["h2", "h2", "h3"] {
        let text = site.expect(&format!("db={host}"), &[&format!("./ | ssh {host} ")]);
        assert!(!text.contains("rsync -asR"), "{text}");
    }

    site.expect("", &["./ | ssh h3 "]);
    assert!(!site.expect("db=h1", &["db=h1;"]).contains("tar "));
}

#[test]
fn two_copies_without_containers_are_not_ranked() {
    let mut site = Site::with_path("/p/data", "/data", [true, true, false]);
    site.expect("db=h2", &["| ssh h2 "]);

    for request in ["db=h1", "db=h3"] {
        site.expect(request, &["may be on any of h1 and h2", "On h1, that is `docker run"]);
    }
    assert!(!site.expect("", &["db=h2;"]).contains("tar "));

    // An older agent does not report its paths.
    site.state.hosts[1].part.filled_paths.clear();
    site.expect("db=h1", &["may be on any of h1 and h2"]);
}

#[test]
fn deployed_data_moves_only_with_deploy() {
    let mut site = Site::shop(["weft -db web", "", ""]);
    site.state.hosts[0].part.deployed = true;
    site.expect("web=h2", &["db=h1 web=h2;", "h2: compose up"]);
    assert!(!site.expect("db=h2", &["h1: deploy --place "]).contains("tar "));
}

#[test]
fn return_from_a_lost_host_names_the_older_copy() {
    let mut site = Site::with_path("/p/data", "/data", [true, false, false]);
    site.expect("db=h2", &["db=h2;"]);
    site.state.hosts.remove(1);
    site.expect("db=h1", &["on h1 may be older than that on h2"]);
}

#[test]
fn settings_and_logs_move_unless_they_are_the_hosts() {
    for (source, is_taken, is_copied) in [
        ("/p/log", true, true),
        ("/opt/log", false, true),
        ("/opt/log", true, false),
        ("/var/log", false, false),
        ("/run/app", false, false),
    ] {
        let mut site = Site::with_path(source, "/log", [true, is_taken, false]);
        let mut containers = cluster(["weft db", "", ""]).hosts.remove(0).part.containers;
        containers[0].mounts = [("/log".into(), source.into())].into();
        site.state.hosts[0].part.containers = containers;

        let text = site.expect("db=h2", &["db=h2;"]);
        assert_eq!(text.contains("tar "), is_copied, "{text}");
        assert_eq!(text.contains("docker stop p-db-1"), is_copied, "{text}");
        assert_eq!(text.contains("h2 may have its own"), is_taken && !is_copied, "{text}");
    }
}

#[test]
fn directory_copy_omits_every_writable_path() {
    let filled = [true, false, false];
    Site::with_path("/p/a[1]", "/etc/a", filled).expect(
        "db=h1,h2",
        &[r"--exclude '/a\[1]' /p/ h2:/p/", "&& rsync -asR '/p/./a[1]' h2:/p/"],
    );

    let mut linked = Site::with_path("/link/data", "/data", filled);
    linked.state.resolved_paths.insert("/link/data".into(), ["/p/data".into()].into());
    linked.expect("db=h2", &["--exclude /data "]);

    let text = Site::with_path("/p", "/app", filled).expect("db=h1,h2", &["only your own files"]);
    assert!(!text.contains("rsync"), "{text}");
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
fn pending_copy_replaces_files_that_came_with_the_directory() {
    let mut site = Site::with_path("/p/data", "/data", [true, true, false]);
    let mut containers = cluster(["weft -db", "", ""]).hosts.remove(0).part.containers;
    containers[0].mounts = [("/data".into(), "/p/data".into())].into();
    site.state.hosts[0].part.containers = containers;

    for requests in ["db=h2", ""] {
        site.expect(requests, &["./ | ssh h2 "]);
    }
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

    /// Has `db` with a bind mount, whose source has content on the hosts that are `filled`.
    fn with_path(source: &str, target: &str, filled: [bool; 3]) -> Self {
        let mut site = Self::new(json!({"db": binding(source, target)}), [""; 3]);
        site.state.directories.insert(source.into());
        if filled[0] {
            site.state.stored.insert(source.into());
        }
        for (host, is_filled) in site.state.hosts.iter_mut().zip(filled) {
            host.part.filled_paths.insert(source.into(), is_filled);
        }
        site
    }

    #[track_caller]
    fn expect(&mut self, requests: &str, parts: &[&str]) -> String {
        let requests =
            Vec::from_iter(requests.split_whitespace().map(|text| text.parse().unwrap()));
        let text = self.write(Some(&requests)).unwrap_or_else(|error| error.to_string());
        assert!(parts.iter().all(|part| text.contains(part)), "expected {parts:?} in:\n{text}");
        text
    }

    /// Returns the placement, the advice and the steps.
    fn write(&mut self, requests: Option<&[Request]>) -> anyhow::Result<String> {
        let project = project(self.services.clone());
        let layout = Layout::new(&project, &self.state, "");
        let placement = Placement::new(&layout, &self.earlier, requests)?;

        let compose = command!("compose");
        let directory = Path::new("/p");
        guards::check_hosts(&placement)?;
        by_hand::guards::check_copies(&placement, &compose, directory)?;

        let mut advice = notes::all(&placement, directory, Copier::Operator);
        advice.extend(leftovers::all(&placement, directory));
        advice.extend(notes::recreated(&placement, &[]));
        advice.extend(drift::of_record(&layout, &placement.record));

        let by_name = placement.record.by_name();
        let places = by_name.iter().map(|(name, hosts)| format!("{name}={}", hosts.join(",")));
        let mut text = Vec::from_iter(places).join(" ") + ";";
        for Advice { problem, remedy, .. } in advice {
            text += &format!("\n{problem} → {remedy}");
        }
        for line in directory_copy::instructions(&placement, directory) {
            text += &format!("\n{line}");
        }
        let commands = match steps::by_deploy(&placement, command!("deploy")) {
            Some(step) => vec![step],
            None => steps::all(&placement, &compose, directory),
        };
        for step in commands {
            text += &format!("\n{}: {}", step.host, step.command);
        }

        self.earlier.record = Some(placement.record);
        Ok(text)
    }
}
