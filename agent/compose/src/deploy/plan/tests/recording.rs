//! Loads and edits the recorded facts of a deployment. `make record-facts` records them again.
//!
//! The project `shop` is a Git checkout in `/var/lib/shop` on h1. Its service `db` has the volume
//! `data` and the directory `./uploads`. Its service `web` is built from `./app`, and reads
//! `./web.conf`. The facts name the hosts' IDs as `@h1` and `@h2`.

use serde_json::{Value, json};
use weft_executor::paths::Paths;
use weft_terminal::output::{Format, Output};

use crate::{
    deploy::{
        facts::Facts,
        plan::{
            deployment::Deployment, hazards::TAKES_RISKS, health::Past, placement, summary::Summary,
        },
    },
    place::request::Request,
    read::record::RECORD,
};

/// The value in a patch that removes a field or an element.
pub(super) const REMOVED: &str = "<removed>";
pub(super) const VOLUME: &str = "/var/lib/docker/volumes/shop_data/_data";
pub(super) const UPLOADS: &str = "/var/lib/shop/uploads";

pub(super) struct Recording {
    ids: Value,
    facts: Value,
}

/// The result of planning.
pub(super) struct Planned {
    pub(super) text: String,
    /// A line for each unit with a task, sorted by host and service.
    pub(super) tasks: Vec<String>,
    pub(super) consent: Option<&'static str>,
    /// The placeholders in the directory on h1, which Git must ignore.
    pub(super) placeholders: Paths,
    /// The host and service of each container that must keep running once it is replaced.
    pub(super) successors: Vec<String>,
}

impl Recording {
    /// The project runs on a bridge on h1, and `web` gets a second replica on h2.
    pub(super) fn first() -> Self {
        Self::parse(include_str!("recordings/first.json"), "{}")
    }

    /// That deployment has finished.
    pub(super) fn unchanged() -> Self {
        Self::parse(UNCHANGED, "{}")
    }

    /// The operator has since edited the sources and the configuration of `web`.
    pub(super) fn edited() -> Self {
        Self::parse(UNCHANGED, include_str!("recordings/edit.patch.json"))
    }

    /// The operator moves `db` to h2 instead.
    pub(super) fn moved() -> Self {
        Self::parse(UNCHANGED, include_str!("recordings/move.patch.json"))
    }

    /// Returns the entry of a regular file in a tree.
    pub(super) fn file() -> Value {
        Self::unchanged().facts["files"]["directory"]["tree"]["./web.conf"].take()
    }

    fn parse(text: &str, patch: &str) -> Self {
        let mut recording: Value = serde_json::from_str(text).unwrap();
        merge(&mut recording, serde_json::from_str(patch).unwrap());
        Self { ids: recording["ids"].take(), facts: recording["facts"].take() }
    }

    /// [Merges](merge) `patch` into the value at the JSON `pointer`.
    #[track_caller]
    pub(super) fn edit(mut self, pointer: &str, patch: Value) -> Self {
        let Some(value) = self.facts.pointer_mut(pointer) else {
            panic!("no fact is at {pointer}")
        };
        merge(value, patch);
        self
    }

    pub(super) fn host(self, name: &str, patch: Value) -> Self {
        self.edit(&format!("/fleet/hosts/@{name}"), patch)
    }

    /// Edits the report of a host's agent.
    pub(super) fn member(self, name: &str, patch: Value) -> Self {
        let index = usize::from(name == "h2");
        self.edit(&format!("/source/state/hosts/{index}"), patch.clone())
            .host(name, json!({"member": patch}))
    }

    /// Edits the Compose project, both without weft's settings and with them.
    pub(super) fn project(self, patch: Value) -> Self {
        self.edit("/source/project", patch.clone()).edit("/views/local/project", patch)
    }

    pub(super) fn service(self, name: &str, patch: Value) -> Self {
        self.project(json!({"services": {name: patch}}))
    }

    /// Gives `host` its own configuration, as its `.env` can.
    pub(super) fn own_view(self, host: &str, patch: Value) -> Self {
        let mut view = self.facts["views"]["local"].clone();
        merge(&mut view["project"], patch);
        self.edit("/views/others", json!({format!("@{host}"): view}))
    }

    /// Adds an enabled service, which has the image of `db`.
    pub(super) fn new_service(self, name: &str, patch: Value) -> Self {
        self.service(name, json!({"image": "weft-test", "networks": {"default": null}}))
            .service(name, patch)
            .edit("/views/local/enabled", json!({"+": name}))
    }

    /// Replaces the values of `--place`.
    pub(super) fn place(self, requests: &str) -> Self {
        let requests: Vec<Request> =
            requests.split_whitespace().map(|text| text.parse().unwrap()).collect();
        self.edit("/options/place", json!(requests))
    }

    /// Changes the hosts of services in this directory's override.
    pub(super) fn placed(self, services: Value) -> Self {
        self.edit("/source/earlier/record/services", services)
    }

    /// Gives `host` an override in which these services have other hosts.
    pub(super) fn installed(self, host: &str, services: Value) -> Self {
        let mut record = self.facts["source"]["earlier"]["record"].clone();
        merge(&mut record["services"], services);
        self.host(host, json!({"override_file": {"text": format!("{RECORD}{record}")}}))
    }

    /// Sets the content of a path, such as `Filled`.
    pub(super) fn path(self, host: &str, path: &str, content: &str) -> Self {
        let probes = &self.facts["fleet"]["hosts"][format!("@{host}")]["readings"]["probes"];
        let mut probe = probes.get(path).unwrap_or_else(|| &probes[UPLOADS]).clone();
        probe["content"] = content.into();
        self.host(host, json!({"readings": {"probes": {path: probe}}}))
    }

    /// Adds a running container without mounts. `owner` is its `PROJECT/SERVICE`.
    pub(super) fn container(self, host: &str, owner: &str, patch: Value) -> Self {
        let (project, service) = owner.split_once('/').unwrap();
        let name = format!("/{project}-{service}-1");
        let labels =
            json!({"com.docker.compose.project": project, "com.docker.compose.service": service});

        let mut container = self.facts["fleet"]["hosts"]["@h1"]["containers"][0].clone();
        merge(
            &mut container,
            json!({"Id": owner, "Name": name, "Mounts": [], "Config": {"Labels": labels}}),
        );
        merge(&mut container, patch);
        self.host(host, json!({"containers": {"+": container}}))
    }

    /// Gives the container of `db` a filled anonymous volume at `/old`, which its image lacks.
    pub(super) fn with_anonymous_volume(self) -> Self {
        let name = "a".repeat(64);
        let path = format!("/var/lib/docker/volumes/{name}/_data");
        let mount = json!({
            "Type": "volume", "Driver": "local", "Name": name, "Source": path,
            "Destination": "/old", "RW": true,
        });
        let item = json!({"anonymous": {"service": "db", "replica": 1, "target": "/old"}});
        let copies = json!({"copies": {"+": [item, {}]}});

        self.edit("/fleet/hosts/@h1/containers/0/Mounts", json!({"+": mount}))
            .host("h1", copies.clone())
            .host("h2", copies)
            .host("h1", json!({"readings": {"sizes": {&path: 1}}}))
            .path("h1", &path, "Filled")
            .path("h2", "/var/lib/docker/volumes/.none/_data", "Missing")
    }

    /// Makes the login to h2 fail.
    pub(super) fn without_h2(self) -> Self {
        self.edit("/fleet", json!({"hosts": {"@h2": REMOVED}, "unreachable": ["@h2"]}))
            .edit("/files/hosts", json!({"@h2": REMOVED}))
    }

    pub(super) fn plan(self) -> anyhow::Result<Planned> {
        let facts = self.into_facts();
        let layout = facts.source.layout();
        let placement =
            placement::place(&layout, &facts.source.earlier, &facts.options, facts.fleet.local())?;
        let deployment = Deployment::plan(&facts, &placement)?;

        let mut text = Vec::new();
        Summary::new(&deployment)?.print(&mut Output::new(Format::Table, &mut text))?;

        let mut tasks = Vec::new();
        for unit in &deployment.units {
            let Some(task) = unit.task else { continue };
            tasks.push(format!("{} {}: {task:?}", facts.fleet.name(unit.host), unit.service));
        }
        tasks.sort();

        let mut successors = Vec::new();
        for host in facts.fleet.hosts.values() {
            for mut container in host.own_containers().cloned() {
                container.id = "replacement".into();
                if matches!(deployment.release.baseline.past(host, &container), Past::Successor) {
                    successors.push(format!("{} {}", host.name, container.service()));
                }
            }
        }
        successors.sort();

        Ok(Planned {
            text: String::from_utf8(text)?,
            tasks,
            consent: deployment.needs_consent(),
            placeholders: deployment.release.data.placeholders(facts.fleet.here),
            successors,
        })
    }

    #[track_caller]
    pub(super) fn refuses(self, expected: &str) {
        match self.plan() {
            Ok(planned) => panic!("expected a refusal, but the plan is:\n{}", planned.text),
            Err(error) => assert!(error.to_string().contains(expected), "the refusal is:\n{error}"),
        }
    }

    /// Expects the plan to print `expected`, and to need consent for its risks alone.
    #[track_caller]
    pub(super) fn risks(self, expected: &str) -> Planned {
        let planned = self.plan().unwrap();
        assert!(planned.text.contains(expected), "the plan is:\n{}", planned.text);
        assert_eq!(planned.consent, Some(TAKES_RISKS));
        planned
    }

    fn into_facts(self) -> Facts {
        let mut text = self.facts.to_string();
        for (alias, id) in self.ids.as_object().unwrap() {
            text = text.replace(alias, id.as_str().unwrap());
        }

        let mut facts: Facts = serde_json::from_str(&text)
            .expect("give a new fact a serde default, or run `make record-facts`");
        facts.source.state.complete(&mut facts.source.project);
        facts
    }
}

pub(super) fn bind(source: &str, target: &str) -> Value {
    json!({"type": "bind", "source": source, "target": target})
}

/// Returns the settings of a service that publishes port 80 on `address`, or else on all.
pub(super) fn publishing(address: &str) -> Value {
    json!({"ports": [{"host_ip": address, "published": "80", "target": 80, "protocol": "tcp"}]})
}

/// Merges an object into an object by its keys, and into an array by its indices or by `+`, which
/// appends. Any other patch replaces the value.
fn merge(value: &mut Value, patch: Value) {
    match (value, patch) {
        (Value::Object(fields), Value::Object(changes)) => {
            for (key, change) in changes {
                merge(fields.entry(key).or_insert(Value::Null), change);
            }
            fields.retain(|_, field| field != REMOVED);
        }
        (Value::Array(items), Value::Object(changes)) => {
            for (key, change) in changes {
                match key.parse::<usize>() {
                    Ok(index) => merge(&mut items[index], change),
                    Err(_) => items.push(change),
                }
            }
            items.retain(|item| item != REMOVED);
        }
        (value, patch) => *value = patch,
    }
}

const UNCHANGED: &str = include_str!("recordings/unchanged.json");
