//! Checks the data and sockets of a Compose project, which stay on one host. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use super::{
    advice::{Advice, Level, some},
    project::{Mount, Project, Service},
};
use crate::{
    engines::volumes::{is_shared_file_system, may_hold_data},
    labels::{REPLICATED, is_replicated},
};

/// Tests whether a path is a directory on this host's own storage.
pub(super) type IsLocal<'a> = &'a dyn Fn(&Path) -> bool;

/// The images that hold state even if the Compose file gives them no volume.
const DATA_STORES: [&str; 17] = [
    "cassandra",
    "clickhouse-server",
    "couchdb",
    "elasticsearch",
    "influxdb",
    "keydb",
    "mariadb",
    "memcached",
    "mongo",
    "mysql",
    "opensearch",
    "pgvector",
    "postgis",
    "postgres",
    "rabbitmq",
    "redis",
    "valkey",
];

pub(super) fn check(project: &Project, is_local: IsLocal<'_>) -> Vec<Advice> {
    let services = project.services();
    let own = services.filter_map(|(name, service)| stateful(project, name, service, is_local));
    own.chain(shared(project, is_local)).chain(engine_socket(project)).collect()
}

/// Reports a service that Compose would start again on each host, with separate data.
fn stateful(
    project: &Project,
    name: &str,
    service: &Service,
    is_local: IsLocal<'_>,
) -> Option<Advice> {
    let image = service.image.rsplit('/').next()?.split([':', '@']).next()?;
    let is_store = DATA_STORES.contains(&image);
    let prefer = service.labels.get("weft.prefer");
    let is_standby = prefer.is_some_and(|text| text.trim().eq_ignore_ascii_case("standby"));
    if service.is_placed() || is_replicated(&service.labels) || is_standby && !is_store {
        return None;
    }
    let writable = service.volumes.iter().filter(|mount| !mount.read_only && holds_data(mount));
    let local = writable.filter(|mount| is_on_one_host(project, mount, is_local));
    let (local, dependents) = (Vec::from_iter(local), project.dependents(name));
    let is_shared = |mount: &&Mount| {
        let others = project.services().filter(|(other, _)| *other != name);
        let mut mounts = others.flat_map(|(_, other)| &other.volumes);
        !mount.source.is_empty() && mounts.any(|other| other.source == mount.source)
    };
    // The advice about the shared volumes covers this service.
    if !is_store && dependents.is_empty() && local.iter().all(is_shared) {
        return None;
    }
    let state = match Vec::from_iter(local.iter().map(|mount| &mount.target)).as_slice() {
        [] if is_store => format!("is a data store ({image})"),
        [] => return None,
        [one] => format!("has a writable volume at {one}"),
        several => format!("has writable volumes at {}", some(several)),
    };
    let (cause, optional) = match dependents[..] {
        [] => (String::new(), ""),
        _ => (
            format!(". Compose also starts it as a dependency of {}", some(&dependents)),
            " and mark the dependencies on it `required: false`",
        ),
    };
    let failover = if is_standby { ", and weft fails over to it" } else { "" };
    Some(Level::Problem.advice(
        if dependents.is_empty() { "stateful-service" } else { "stateful-dependency" },
        &[name],
        format!("{name} {state}, so a replica on another host has separate data{failover}{cause}"),
        format!(
            "give {name} a profile that only one host enables{optional}, or start other services \
             with `--no-deps`. If its replicas can have separate volumes, add the label \
             {REPLICATED}=true"
        ),
    ))
}

/// Reports each group of services that exchange files or sockets through volumes.
fn shared(project: &Project, is_local: IsLocal<'_>) -> Vec<Advice> {
    let mut by_source: BTreeMap<&str, Vec<(&str, &Mount)>> = BTreeMap::new();
    for (name, service) in project.services() {
        let inherited = service.volumes_from.iter().filter_map(|from| from.split(':').next());
        let inherited = inherited.filter_map(|from| project.services.get(from));
        for mount in inherited.chain([service]).flat_map(|owner| &owner.volumes) {
            if !mount.source.is_empty() && is_on_one_host(project, mount, is_local) {
                by_source.entry(&mount.source).or_default().push((name, mount));
            }
        }
    }
    let mut groups: BTreeMap<Vec<&str>, Vec<String>> = BTreeMap::new();
    for (source, users) in by_source {
        let mut writable = users.iter().map(|(_, mount)| *mount).filter(|mount| !mount.read_only);
        let names: BTreeSet<_> = users.iter().map(|(name, _)| *name).collect();
        if names.len() > 1 && writable.any(|mount| holds_data(mount) || holds_sockets(mount)) {
            groups.entry(Vec::from_iter(names)).or_default().push(source.to_owned());
        }
    }
    let describe = |(names, sources): (Vec<&str>, Vec<String>)| {
        let services: Vec<_> = names.iter().map(|name| &project.services[*name]).collect();
        let is_placed_together =
            services.iter().all(|it| it.is_placed() && it.profiles == services[0].profiles);
        let is_accepted = is_placed_together || services.iter().all(|it| is_replicated(&it.labels));
        let problem = format!(
            "{} share {}, but files and sockets there are visible on only one host",
            some(&names),
            some(&sources)
        );
        let remedy = format!(
            "give these services the same profile, or use TCP or network storage instead. If every \
             host runs all of them with its own files, give each the label {REPLICATED}=true"
        );
        (!is_accepted).then(|| Level::Problem.advice("shared-volume", &names, problem, remedy))
    };
    groups.into_iter().filter_map(describe).collect()
}

fn engine_socket(project: &Project) -> Option<Advice> {
    let is_engine = |mount: &Mount| mount.source.ends_with("/run/docker.sock");
    let users = project.services().filter(|(_, service)| service.volumes.iter().any(is_engine));
    let names: Vec<_> = users.map(|(name, _)| name).collect();
    let problem = format!("Docker's socket shows {} only the containers of one host", some(&names));
    let remedy = "for a proxy, mount weft's Docker API instead: see `weft network update \
                  --docker-api`. A service that controls containers must run on their host";
    (!names.is_empty()).then(|| Level::Note.advice("docker-socket", &names, problem, remedy))
}

fn holds_data(mount: &Mount) -> bool {
    may_hold_data(Path::new(&mount.target), mount.kind == "bind")
}

/// Returns whether a mount is a run directory of the project, rather than one of the host.
fn holds_sockets(mount: &Mount) -> bool {
    let is_run =
        |path: &str| ["/run", "/var/run"].iter().any(|run| Path::new(path).starts_with(run));
    is_run(&mount.target) && !is_run(&mount.source)
        || mount.kind == "volume" && Path::new(&mount.target).starts_with("/tmp")
}

/// Returns whether a mount is a directory of which each host has its own.
fn is_on_one_host(project: &Project, mount: &Mount, is_local: IsLocal<'_>) -> bool {
    match mount.kind.as_str() {
        "bind" => !mount.source.ends_with(".sock") && is_local(Path::new(&mount.source)),
        "volume" => project.volumes.get(&mount.source).is_none_or(|volume| {
            let option = |key| volume.driver_opts.get(key).map_or("", String::as_str);
            let is_bind = option("o").split(',').any(|flag| flag == "bind");
            volume.driver.as_deref().is_none_or(|driver| driver == "local")
                && !is_shared_file_system(option("type"))
                && (!is_bind || is_local(Path::new(option("device"))))
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::advice::summary, *};

    #[test]
    fn stateful_service_names_its_dependents() {
        let all = advice(json!({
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
        assert_eq!(summary(&all), expected);
        assert!(all[0].problem.contains("dependency of proxy and web"), "{all:?}");
        assert!(
            all.iter().all(|it| it.remedy.contains("profile") && !it.remedy.contains("standby"))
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
            json!({"volumes": [bind("/nas/photos", "/data"), bind("/srv/conf", "/etc/app")]}),
            json!({"volumes": [volume("models", "/cache"), {"type": "tmpfs", "target": "/data"}]}),
            json!({"volumes": [{"type": "volume", "source": "db", "target": "/a", "read_only": true}]}),
        ] {
            assert_eq!(summary(&advice(json!({"app": service}))), [""; 0], "{service}");
        }
        let standby = json!({"db": {"image": "postgres:17", "labels": {"weft.prefer": "standby"}}});
        assert!(advice(standby)[0].problem.contains("fails over"));
    }

    #[test]
    fn services_that_share_a_volume_stay_together() {
        let mounts = json!([volume("sockets", "/run/app"), bind("/run/udev", "/run/udev")]);
        let files = json!({"volumes": [volume("db", "/media")]});
        assert_eq!(
            summary(&advice(json!({"a": files, "b": files}))),
            ["problem shared-volume a,b"]
        );
        let with = |profile: &str| {
            summary(&advice(json!({
                "app": {"volumes": mounts, "profiles": ["a"]},
                "backup": {"volumes_from": ["app:ro"], "profiles": ["a"]},
                "web": {"volumes": mounts, "profiles": [profile]},
                "agent": {"volumes": [bind("/var/run/docker.sock", "/docker.sock"), mounts[1]]},
            })))
        };
        assert_eq!(with("b"), ["problem shared-volume app,backup,web", "note docker-socket agent"]);
        assert_eq!(with("a"), ["note docker-socket agent"]);
    }

    fn advice(services: Value) -> Vec<Advice> {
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
