//! Checks the data and sockets of a Compose project, which stay on one host. Performs no I/O.

use std::path::Path;

use weft_host::container::labels::is_replicated;
use weft_terminal::output::join_with_and;

use super::{
    advice::{Advice, Relevance, WRITE},
    shared_data,
};
use crate::read::{
    mounts::{IsLocal, holds_data, is_of_host, is_on_one_host},
    project::{Mount, Project, Service},
};

/// The images that hold state even if the Compose file gives them no volume. The list affects only
/// the advice: the generated file runs every service once, whether it is listed or not.
const DATA_STORES: &str = "arangodb cassandra clickhouse cockroach couchdb dragonfly elasticsearch \
    etcd influxdb kafka keydb mariadb meilisearch memcached minio mongo mongodb mssql mysql neo4j \
    opensearch percona pgautoupgrade pgvecto pgvector postgis postgres postgresql qdrant rabbitmq \
    redis scylla solr timescaledb typesense valkey zookeeper";
/// The words in an image's name that denote a variant of a data store, as in `redis-stack`. Any
/// other extra word denotes a tool, as in `redis-exporter`.
const EDITIONS: &str =
    "alpine cluster community cp enterprise galera ha oss repmgr rs server sharded stack xtradb";

/// Reports the data, dependencies and sockets that behave differently on several hosts.
pub(super) fn check(project: &Project, is_local: IsLocal<'_>) -> Vec<Advice> {
    // If weft's generated file assigns every service to hosts, it already keeps each one with its
    // data. Only the advice on Docker's socket still applies.
    if project.is_spread() && project.services.values().all(Service::is_placed) {
        return engine_socket(project).into_iter().collect();
    }

    let mut advice = Vec::new();
    for name in project.service_names() {
        match stateful(project, name, is_local) {
            Some(problem) => advice.push(problem),
            None => advice.extend(writable_configuration(project, name, is_local)),
        }
        advice.extend(required_dependencies(project, name));
    }
    advice.extend(shared_data::check(project, is_local));
    advice.extend(engine_socket(project));
    advice
}

/// Returns the data store that an image runs, such as `redis` for `redis/redis-stack-server:7`.
pub(super) fn data_store(image: &str) -> Option<&str> {
    let mut segments = image.rsplit('/');
    let name = match segments.next()?.split([':', '@']).next()? {
        // In `mssql/server`, the preceding segment names the product.
        "server" => segments.next()?,
        name => name,
    };

    let mut words = name.split(['-', '_']).filter(|word| !has_word(EDITIONS, word));
    let store = words.next()?;
    let names_only_stores =
        has_word(DATA_STORES, store) && words.all(|word| has_word(DATA_STORES, word));
    names_only_stores.then_some(store)
}

fn has_word(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

/// Reports a service that Compose would start again on each host, with separate data.
fn stateful(project: &Project, name: &str, is_local: IsLocal<'_>) -> Option<Advice> {
    let service = &project.services[name];
    let state = describe_state(project, name, is_local)?;
    if service.is_placed() {
        return shared_profile(project, name, &state);
    }

    let mut problem = format!("{name} {state}, so a replica on another host has separate data");
    let mut remedy = format!("{WRITE}, or give {name} a profile that only one host enables");
    if is_standby(service) {
        problem += ", and weft fails over to it";
    }

    let dependents = project.dependents(name);
    if dependents.is_empty() {
        return Some(Advice::problem("stateful-service", &[name], problem, remedy));
    }
    problem += ". Compose also starts it as a dependency of ";
    problem += &join_with_and(dependents);
    remedy += " and mark the dependencies on it `required: false`";
    Some(Advice::problem("stateful-dependency", &[name], problem, remedy))
}

/// Describes the data that a service stores, as in "has a writable volume at /data". Returns `None`
/// if it stores none, or if separate copies on several hosts need no advice here.
fn describe_state(project: &Project, name: &str, is_local: IsLocal<'_>) -> Option<String> {
    let service = &project.services[name];
    if is_replicated(&service.labels) {
        return None;
    }
    if let Some(store) = data_store(&service.image) {
        return Some(format!("is a data store ({store})"));
    }

    let mut mounts: Vec<_> = service.writable_mounts().collect();
    mounts.retain(|mount| holds_data(mount) && is_on_one_host(project, mount, is_local));

    // Two kinds of service need no advice here, unless another service depends on them:
    // - A standby is assumed to be a proxy, which can fail over without its data.
    // - A service that shares all its volumes with other services is reported by `shared_data`.
    let can_be_skipped =
        is_standby(service) || mounts.iter().all(|mount| is_shared(project, name, mount));
    if can_be_skipped && project.dependents(name).is_empty() {
        return None;
    }

    let targets = join_with_and(mounts.iter().map(|mount| &mount.target));
    match mounts.len() {
        0 => None,
        1 => Some(format!("has a writable volume at {targets}")),
        _ => Some(format!("has writable volumes at {targets}")),
    }
}

fn is_standby(service: &Service) -> bool {
    let prefer = service.labels.get("weft.prefer");
    prefer.is_some_and(|value| value.trim().eq_ignore_ascii_case("standby"))
}

/// Returns whether a service other than `owner` mounts the same source.
fn is_shared(project: &Project, owner: &str, mount: &Mount) -> bool {
    let others = project.services().filter(|(name, _)| *name != owner);
    let mut their_mounts = others.flat_map(|(_, service)| &service.volumes);
    !mount.source.is_empty() && their_mounts.any(|other| other.source == mount.source)
}

/// Reports a stateful service that a profile starts together with some of its dependents.
fn shared_profile(project: &Project, name: &str, state: &str) -> Option<Advice> {
    let profiles = &project.services[name].profiles;
    let mut dependents = project.dependents(name);
    dependents.retain(|other| {
        project.services[*other].profiles.iter().any(|profile| profiles.contains(profile))
    });
    if dependents.is_empty() {
        return None;
    }

    let problem = format!(
        "{name} {state} and shares a profile with {}, so each host that enables it has separate data",
        join_with_and(&dependents)
    );
    let remedy = format!(
        "enable the profile on only one host, or give {name} its own and mark the dependencies on \
         it `required: false`"
    );
    Some(Advice::note("shared-profile", &[name], problem, remedy))
}

/// Reports the writable directories in `/etc`, where some applications store their data.
fn writable_configuration(project: &Project, name: &str, is_local: IsLocal<'_>) -> Option<Advice> {
    let service = &project.services[name];
    if service.is_placed() || is_replicated(&service.labels) {
        return None;
    }

    let targets: Vec<_> = service
        .writable_mounts()
        .filter(|mount| mount.is_bind() && Path::new(&mount.target).starts_with("/etc"))
        .filter(|mount| !is_of_host(mount) && is_on_one_host(project, mount, is_local))
        .map(|mount| &mount.target)
        .collect();
    if targets.is_empty() {
        return None;
    }

    let problem = format!(
        "{name} can write to {}, of which each host has its own copy",
        join_with_and(&targets)
    );
    let remedy = format!(
        "if {name} stores data there, give it a profile that only one host enables. Otherwise add \
         `:ro` to the mount"
    );
    Some(Advice::note("writable-config", &[name], problem, remedy))
}

/// Reports the required dependencies that are disabled under some profile that enables `name`.
fn required_dependencies(project: &Project, name: &str) -> Option<Advice> {
    let service = &project.services[name];
    let mut missing: Vec<_> = service.required_dependencies().collect();
    missing.retain(|other| {
        project.services.get(*other).is_some_and(|other| can_be_enabled_without(service, other))
    });
    if missing.is_empty() {
        return None;
    }

    let missing = join_with_and(missing);
    let problem = format!(
        "{name} requires {missing}, so Compose fails with `depends on undefined service` on a host \
         whose profiles enable only {name}"
    );
    let remedy = format!("in the `depends_on` of {name}, mark {missing} `required: false`");
    Some(Advice::problem("required-dependency", &[name], problem, remedy))
}

/// Returns whether a host can enable `service` while `other` stays disabled.
fn can_be_enabled_without(service: &Service, other: &Service) -> bool {
    let has_extra_profile =
        service.profiles.iter().any(|profile| !other.profiles.contains(profile));
    other.is_placed() && (!service.is_placed() || has_extra_profile)
}

/// Reports the services that mount Docker's socket, which shows only one host's containers.
fn engine_socket(project: &Project) -> Option<Advice> {
    let names = project.services_where(|_, service| service.has_engine_socket());
    if names.is_empty() {
        return None;
    }

    let problem =
        format!("Docker's socket shows {} only the containers of one host", join_with_and(&names));
    let remedy = "for a proxy, mount weft's Docker API instead: see `weft network update \
                  --docker-api`. A service that controls containers must run on their host";
    Some(Advice::note("docker-socket", &names, problem, remedy).relevant(Relevance::Never))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::review::advice::summary;

    #[test]
    fn stateful_service_names_its_dependents() {
        let advice = review(json!({
            "proxy": {"depends_on": {"web": {}}},
            "web": {"depends_on": {"db": {}, "queue": {}}},
            "db": {"volumes": [volume("db", "/var/lib/db")]},
            "queue": {"image": "example.com:5000/valkey/valkey:8@sha256:00"},
            "wiki": {"volumes": [bind("/srv/wiki", "/data")]},
        }));
        let expected = [
            "problem stateful-dependency db",
            "problem stateful-dependency queue",
            "problem stateful-service wiki",
        ];

        assert_eq!(summary(&advice), expected);
        assert!(advice[0].problem.contains("dependency of proxy and web"), "{advice:?}");
        assert!(
            advice
                .iter()
                .all(|item| item.remedy.contains("profile") && !item.remedy.contains("standby"))
        );
    }

    #[test]
    fn placed_accepted_and_shared_storage_is_fine() {
        let data = json!([volume("db", "/data")]);

        for service in [
            json!({"volumes": data, "profiles": ["data"]}),
            json!({"volumes": data, "labels": {"weft.replicated": "True"}}),
            json!({"volumes": data, "labels": {"weft.prefer": "standby"}}),
            json!({"volumes": [volume("nfs", "/data"), volume("plugin", "/more")]}),
            json!({"volumes": [bind("/nas/photos", "/data"), bind("/etc/timezone", "/etc/timezone")]}),
            json!({"volumes": [volume("models", "/cache"), {"type": "tmpfs", "target": "/data"}]}),
            json!({"volumes": [{"type": "volume", "source": "db", "target": "/a", "read_only": true}]}),
        ] {
            assert_eq!(summary(&review(json!({"app": service}))), [""; 0], "{service}");
        }
        let standby = json!({"db": {"image": "postgres:17", "labels": {"weft.prefer": "standby"}}});
        assert!(review(standby)[0].problem.contains("fails over"));
    }

    #[test]
    fn services_that_share_a_volume_stay_together() {
        let mounts = json!([volume("sockets", "/run/app"), bind("/run/udev", "/run/udev")]);
        let files = json!({"volumes": [volume("db", "/media")]});
        assert_eq!(
            summary(&review(json!({"a": files, "b": files}))),
            ["problem shared-volume a,b"]
        );
        let with = |profile: &str| {
            summary(&review(json!({
                "app": {"volumes": mounts, "profiles": ["a"]},
                "backup": {"volumes_from": ["app:ro"], "profiles": ["a"]},
                "web": {"volumes": mounts, "profiles": [profile]},
                "agent": {"volumes": [bind("/var/run/docker.sock", "/docker.sock"), mounts[1]]},
            })))
        };
        assert_eq!(with("b"), ["problem shared-volume app,backup,web", "note docker-socket agent"]);
        assert_eq!(with("a"), ["note docker-socket agent"]);
    }

    #[test]
    fn standby_does_not_excuse_a_store_or_a_dependency() {
        let db = json!({"volumes": [volume("db", "/data")], "labels": {"weft.prefer": "standby"}});
        let advice = review(json!({"db": db, "web": {"depends_on": {"db": {}}}}));

        assert_eq!(summary(&advice), ["problem stateful-dependency db"]);
        assert!(advice[0].problem.contains("fails over"), "{advice:?}");

        for (image, store) in [
            ("bitnami/postgresql:17", Some("postgresql")),
            ("example.com/minio/minio", Some("minio")),
            ("redis/redis-stack-server:7", Some("redis")),
            ("example.com/mssql/server:2022", Some("mssql")),
            ("prometheuscommunity/postgres-exporter", None),
            ("mongo-express", None),
            ("vaultwarden/server", None),
        ] {
            assert_eq!(data_store(image), store, "{image}");
        }
    }

    #[test]
    fn profiles_must_separate_a_store_from_its_dependents() {
        for (profiles, required, expected) in [
            (json!([]), true, Some("problem required-dependency web")),
            (json!(["web"]), true, Some("problem required-dependency web")),
            (json!([]), false, None),
            (json!(["data"]), true, Some("note shared-profile db")),
        ] {
            let advice = review(json!({
                "web": {"profiles": profiles, "depends_on": {"db": {"required": required}}},
                "db": {"image": "postgres", "profiles": ["data"]},
            }));
            assert_eq!(
                summary(&advice),
                expected.into_iter().collect::<Vec<_>>(),
                "{profiles} {required}"
            );
        }
    }

    #[test]
    fn any_shared_directory_with_a_writer_is_reported() {
        let with = |mount: Value| json!({"volumes": [mount], "profiles": ["a"]});
        let is_reported = |one: Value, mut other: Value| {
            other["profiles"] = json!(["b"]);
            summary(&review(json!({"a": one, "b": other}))) == ["problem shared-volume a,b"]
        };

        for (one, other, expected) in [
            (bind("/srv/certs", "/etc/letsencrypt"), bind("/srv/certs", "/etc/certs"), true),
            (volume("logs", "/var/log/nginx"), volume("logs", "/logs"), true),
            (bind("/run/mysqld", "/run/mysqld"), bind("/run/mysqld", "/run/mysqld"), true),
            (bind("/srv/data/media", "/media"), bind("/srv/data", "/data"), true),
            (bind("/srv/data2", "/data"), bind("/srv/data", "/data"), false),
            (bind("/srv/data", "/data"), bind("/", "/host"), false),
            (bind("/var/run/dbus", "/run/dbus"), bind("/var/run/dbus", "/run/dbus"), false),
            (volume("", "/data"), volume("", "/data"), false),
        ] {
            let case = format!("{one} {other}");
            assert_eq!(is_reported(with(one), with(other)), expected, "{case}");
        }
        assert!(is_reported(with(volume("", "/data")), json!({"volumes_from": ["a:ro"]})));
        let reader = with(json!({"type": "volume", "source": "db", "read_only": true}));
        assert!(!is_reported(reader.clone(), reader));
    }

    #[test]
    fn writable_directory_in_etc_is_a_note() {
        let advice = review(json!({"dns": {"volumes": [bind("/srv/pihole", "/etc/pihole")]}}));

        assert_eq!(summary(&advice), ["note writable-config dns"]);
    }

    fn review(services: Value) -> Vec<Advice> {
        let volumes =
            json!({"db": {}, "nfs": {"driver_opts": {"type": "nfs"}}, "plugin": {"driver": "s3"}});
        let project = serde_json::from_value(json!({"services": services, "volumes": volumes}));
        check(&project.unwrap(), &|path| !path.starts_with("/nas"))
    }

    fn volume(source: &str, target: &str) -> Value {
        json!({"type": "volume", "source": source, "target": target})
    }

    fn bind(source: &str, target: &str) -> Value {
        json!({"type": "bind", "source": source, "target": target})
    }
}
