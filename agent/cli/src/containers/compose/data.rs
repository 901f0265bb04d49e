//! Checks the data and sockets of a Compose project, which stay on one host. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use weft_host::container::{
    labels::is_replicated,
    volumes::{is_shared_file_system, may_hold_data},
};

use super::{
    advice::{Advice, Level, WRITE, some},
    project::{Mount, Project, Service},
};

/// Tests whether a path is a directory on this host's own storage.
pub(super) type IsLocal<'a> = &'a dyn Fn(&Path) -> bool;

/// The images that hold state even if the Compose file gives them no volume. The list only makes
/// a note a problem: the written file runs every service once.
const DATA_STORES: &str = "arangodb cassandra clickhouse cockroach couchdb dragonfly elasticsearch \
    etcd influxdb kafka keydb mariadb meilisearch memcached minio mongo mongodb mssql mysql neo4j \
    opensearch percona pgautoupgrade pgvecto pgvector postgis postgres postgresql qdrant rabbitmq \
    redis scylla solr timescaledb typesense valkey zookeeper";
/// The words in the name of a store's image that do not make it a tool, as `exporter` does.
const EDITIONS: &str =
    "alpine cluster community cp enterprise galera ha oss repmgr rs server sharded stack xtradb";
/// The paths that the host provides. Services that mount one exchange nothing through it.
const OF_HOST: &str = "/dev /etc/localtime /etc/ssl/certs /etc/timezone /lib /proc /run/containerd \
    /run/dbus /run/docker /run/log /run/podman /run/systemd /run/udev /run/user /run/weft /sys \
    /tmp/.X11-unix /usr/lib /usr/share /var/lib/docker";

pub(super) fn check(project: &Project, is_local: IsLocal<'_>) -> Vec<Advice> {
    if project.is_spread() && project.services.values().all(Service::is_placed) {
        return Vec::from_iter(engine_socket(project));
    }
    let mut all = Vec::new();
    for (name, service) in project.services() {
        let state = stateful(project, name, service, is_local);
        all.extend(state.or_else(|| writable_configuration(project, name, service, is_local)));
        all.extend(required_dependencies(project, name, service));
    }
    all.into_iter().chain(shared(project, is_local)).chain(engine_socket(project)).collect()
}

/// Returns the data store that an image runs, such as `redis` for `redis/redis-stack-server:7`.
pub(super) fn data_store(image: &str) -> Option<&str> {
    let is_in = |list: &str, word: &str| list.split(' ').any(|it| it == word);
    let mut parts = image.rsplit('/');
    let name = parts.next()?.split([':', '@']).next()?;
    let name = if name == "server" { parts.next()? } else { name };
    let mut words = name.split(['-', '_']).filter(|word| !is_in(EDITIONS, word));
    let first = words.next().filter(|word| is_in(DATA_STORES, word))?;
    words.all(|word| is_in(DATA_STORES, word)).then_some(first)
}

/// Reports a service that Compose would start again on each host, with separate data.
fn stateful(
    project: &Project,
    name: &str,
    service: &Service,
    is_local: IsLocal<'_>,
) -> Option<Advice> {
    let (store, dependents) = (data_store(&service.image), project.dependents(name));
    let prefer = service.labels.get("weft.prefer");
    let is_standby = prefer.is_some_and(|text| text.trim().eq_ignore_ascii_case("standby"));
    // A proxy can fail over to a replica with other data, but a store or a dependency cannot.
    let is_leaf = store.is_none() && dependents.is_empty();
    if is_replicated(&service.labels) || is_standby && is_leaf {
        return None;
    }
    let writable = service.volumes.iter().filter(|mount| !mount.read_only && holds_data(mount));
    let local = writable.filter(|mount| is_on_one_host(project, mount, is_local));
    let local = Vec::from_iter(local);
    let is_shared = |mount: &&Mount| {
        let others = project.services().filter(|(other, _)| *other != name);
        let mut mounts = others.flat_map(|(_, other)| &other.volumes);
        !mount.source.is_empty() && mounts.any(|other| other.source == mount.source)
    };
    // The advice about the shared volumes covers this service.
    if is_leaf && local.iter().all(is_shared) {
        return None;
    }
    let state = match Vec::from_iter(local.iter().map(|mount| &mount.target)).as_slice() {
        all if all.is_empty() || store.is_some() => format!("is a data store ({})", store?),
        [one] => format!("has a writable volume at {one}"),
        several => format!("has writable volumes at {}", some(several)),
    };
    if service.is_placed() {
        return shared_profile(project, name, &state, dependents);
    }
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
        format!("{WRITE}, or give {name} a profile that only one host enables{optional}"),
    ))
}

/// Reports a stateful service that a profile starts together with some of its `dependents`.
fn shared_profile(
    project: &Project,
    name: &str,
    state: &str,
    mut dependents: Vec<&str>,
) -> Option<Advice> {
    let own = &project.services[name].profiles;
    dependents.retain(|other| project.services[*other].profiles.iter().any(|it| own.contains(it)));
    let problem = format!(
        "{name} {state} and shares a profile with {}, so each host that enables it has separate data",
        some(&dependents)
    );
    let remedy = format!(
        "enable the profile on only one host, or give {name} its own and mark the dependencies on \
         it `required: false`"
    );
    (!dependents.is_empty()).then(|| Level::Note.advice("shared-profile", &[name], problem, remedy))
}

/// Reports the writable directories in `/etc`, where some applications store their data.
fn writable_configuration(
    project: &Project,
    name: &str,
    service: &Service,
    is_local: IsLocal<'_>,
) -> Option<Advice> {
    if service.is_placed() || is_replicated(&service.labels) {
        return None;
    }
    let binds = service.volumes.iter().filter(|mount| mount.kind == "bind" && !mount.read_only);
    let own = binds.filter(|mount| !is_of_host(mount) && is_on_one_host(project, mount, is_local));
    let targets = own.map(|mount| mount.target.as_str());
    let targets: Vec<_> = targets.filter(|target| Path::new(target).starts_with("/etc")).collect();
    let problem =
        format!("{name} can write to {}, of which each host has its own copy", some(&targets));
    let remedy = format!(
        "if {name} stores data there, give it a profile that only one host enables. Otherwise add \
         `:ro` to the mount"
    );
    (!targets.is_empty()).then(|| Level::Note.advice("writable-config", &[name], problem, remedy))
}

/// Reports the required dependencies that are disabled under some profile that enables `service`.
fn required_dependencies(project: &Project, name: &str, service: &Service) -> Option<Advice> {
    let can_be_disabled = |other: &Service| {
        let lacks_one = service.profiles.iter().any(|own| !other.profiles.contains(own));
        other.is_placed() && (!service.is_placed() || lacks_one)
    };
    let required = service.depends_on.iter().filter(|(_, it)| it.required != Some(false));
    let others: Vec<_> = required
        .map(|(other, _)| other.as_str())
        .filter(|other| project.services.get(*other).is_some_and(can_be_disabled))
        .collect();
    let problem = format!(
        "{name} requires {}, so Compose fails with `depends on undefined service` on a host whose \
         profiles enable only {name}",
        some(&others)
    );
    let remedy = format!("in the `depends_on` of {name}, mark {} `required: false`", some(&others));
    let advice = Level::Problem.advice("required-dependency", &[name], problem, remedy);
    (!others.is_empty()).then_some(advice)
}

/// A service's access to a volume or directory of which each host has its own.
struct Access<'a> {
    service: &'a str,
    /// The path of a directory, or the name or description of a volume.
    source: String,
    is_writable: bool,
}

/// Returns the access of each service to its own mounts and to those in its `volumes_from`.
fn accesses<'a>(project: &'a Project, is_local: IsLocal<'_>) -> Vec<Access<'a>> {
    let mut all = Vec::new();
    for (name, service) in project.services() {
        for from in service.volumes_from.iter().map(String::as_str).chain([name]) {
            let (owner, mode) = from.split_once(':').unwrap_or((from, "rw"));
            let Some(Service { volumes, .. }) = project.services.get(owner) else { continue };
            let mut add = |source: String, read_only: bool| {
                all.push(Access { service: name, source, is_writable: !read_only && mode != "ro" });
            };
            if volumes.is_empty() {
                add(format!("the volumes in the image of {owner}"), false);
            }
            for mount in volumes {
                if is_of_host(mount) || !is_on_one_host(project, mount, is_local) {
                    continue;
                }
                let source = match mount.source.as_str() {
                    "" => format!("the volume of {owner} at {}", mount.target),
                    named => named.to_owned(),
                };
                add(source, mount.read_only);
            }
        }
    }
    all
}

/// Reports each group of services that exchange files or sockets through volumes.
fn shared(project: &Project, is_local: IsLocal<'_>) -> Vec<Advice> {
    let all = accesses(project, is_local);
    let mut by_source: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for outer in &all {
        for inner in all.iter().filter(|inner| inner.service != outer.service) {
            let is_inside = Path::new(&inner.source).starts_with(&outer.source);
            if is_inside && (inner.is_writable || outer.is_writable) {
                by_source.entry(&inner.source).or_default().extend([inner.service, outer.service]);
            }
        }
    }
    let mut groups: BTreeMap<Vec<&str>, Vec<String>> = BTreeMap::new();
    for (source, names) in by_source {
        groups.entry(Vec::from_iter(names)).or_default().push(source.to_owned());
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
        let remedy = format!("{WRITE}, or give these services the same profile");
        (!is_accepted).then(|| Level::Problem.advice("shared-volume", &names, problem, remedy))
    };
    groups.into_iter().filter_map(describe).collect()
}

fn engine_socket(project: &Project) -> Option<Advice> {
    let users = project.services().filter(|(_, service)| service.has_engine_socket());
    let names: Vec<_> = users.map(|(name, _)| name).collect();
    let problem = format!("Docker's socket shows {} only the containers of one host", some(&names));
    let remedy = "for a proxy, mount weft's Docker API instead: see `weft network update \
                  --docker-api`. A service that controls containers must run on their host";
    (!names.is_empty()).then(|| Level::Note.advice("docker-socket", &names, problem, remedy))
}

pub(super) fn holds_data(mount: &Mount) -> bool {
    may_hold_data(Path::new(&mount.target), mount.kind == "bind")
}

/// Returns whether a mount shows the host's own files, rather than those of the project.
pub(super) fn is_of_host(mount: &Mount) -> bool {
    let source = mount.source.replacen("/var/run", "/run", 1);
    let is_storage = ["/dev/shm/", "/usr/share/", "/var/lib/docker/volumes/"]
        .iter()
        .any(|it| source.starts_with(it));
    if is_storage && !source.starts_with("/usr/share/zoneinfo") {
        return false;
    }
    ["/", "/etc", "/run", "/run/docker.sock"].contains(&source.as_str())
        || OF_HOST.split(' ').any(|path| Path::new(&source).starts_with(path))
}

/// Returns whether a mount is a directory of which each host has its own.
pub(super) fn is_on_one_host(project: &Project, mount: &Mount, is_local: IsLocal<'_>) -> bool {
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
            json!({"volumes": [bind("/nas/photos", "/data"), bind("/etc/timezone", "/etc/timezone")]}),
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

    #[test]
    fn standby_does_not_excuse_a_store_or_a_dependency() {
        let db = json!({"volumes": [volume("db", "/data")], "labels": {"weft.prefer": "standby"}});
        let all = advice(json!({"db": db, "web": {"depends_on": {"db": {}}}}));
        assert_eq!(summary(&all), ["problem stateful-dependency db"]);
        assert!(all[0].problem.contains("fails over"), "{all:?}");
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
            let all = advice(json!({
                "web": {"profiles": profiles, "depends_on": {"db": {"required": required}}},
                "db": {"image": "postgres", "profiles": ["data"]},
            }));
            assert_eq!(summary(&all), Vec::from_iter(expected), "{profiles} {required}");
        }
    }

    #[test]
    fn any_shared_directory_with_a_writer_is_reported() {
        let with = |mount: Value| json!({"volumes": [mount], "profiles": ["a"]});
        let is_reported = |one: Value, mut other: Value| {
            other["profiles"] = json!(["b"]);
            summary(&advice(json!({"a": one, "b": other}))) == ["problem shared-volume a,b"]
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
        let all = advice(json!({"dns": {"volumes": [bind("/srv/pihole", "/etc/pihole")]}}));
        assert_eq!(summary(&all), ["note writable-config dns"]);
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
