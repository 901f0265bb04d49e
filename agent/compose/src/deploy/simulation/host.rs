//! One host in memory, which answers the executor's requests. Each area has its own file.

pub(super) mod compose;
pub(super) mod docker;
pub(super) mod images;
pub(super) mod data;
pub(super) mod files;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde::Serialize;
use weft_executor::{
    protocol::{
        Request,
        docker::Volume,
        images::Image,
        system::{Inspection, LockResult, System},
    },
    tree::Owner,
};
use weft_model::{CollectTree as _, NodeId};

use self::{
    data::Data,
    docker::{Container, Network},
    files::File,
    images::Registry,
};
use super::definition::NETWORK;

pub(super) const SECOND: i64 = 1_000_000_000;
const DOCKER_ROOT: &str = "/var/lib/docker";
const STORE: &str = "/var/lib/weft-deploy/shop/copies";
const LOGIN: Owner = Owner { uid: 1000, gid: 1000 };

#[derive(Clone)]
pub(super) struct Host {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) is_on: bool,
    /// The Unix time in nanoseconds.
    pub(super) now: i64,
    /// The project's directory, which has the same path on all hosts.
    pub(super) directory: PathBuf,
    /// Whether the directory also exists on disk, where the observation reads it.
    pub(super) is_on_disk: bool,
    /// The number from which the last ID was made.
    serial: u64,

    pub(super) records: BTreeMap<String, String>,
    pub(super) files: BTreeMap<PathBuf, File>,
    /// The places and the copies in the store, by path.
    pub(super) data: BTreeMap<String, Data>,
    /// The archive that has been unpacked, but not verified.
    unpacked: Option<Data>,

    pub(super) volumes: BTreeMap<String, Volume>,
    pub(super) network: Option<Network>,
    /// The images by ID.
    images: BTreeMap<String, Image>,
    /// The ID of each tag's image.
    pub(super) tags: BTreeMap<String, String>,
    /// Each service's only container.
    pub(super) containers: BTreeMap<String, Container>,
    /// The services whose running containers have been stopped.
    pub(super) stopped: Vec<String>,
}

/// How much of a step takes effect.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Extent {
    Nothing,
    /// A step with several effects has only its first ones. Any other has its whole effect.
    Part,
    Whole,
}

/// A request's surroundings.
pub(super) struct Exchange<'a> {
    pub(super) input: &'a [u8],
    pub(super) registry: &'a Registry,
    pub(super) extent: Extent,
}

/// A response as JSON.
pub(super) type Response = anyhow::Result<Vec<u8>>;

impl Host {
    pub(super) fn new(number: u8, directory: &Path) -> Self {
        Self {
            id: [number; 16].into(),
            name: format!("h{number}"),
            is_on: true,
            now: 0,
            directory: directory.into(),
            is_on_disk: number == 1,
            serial: u64::from(number) << 32,
            records: BTreeMap::new(),
            files: BTreeMap::new(),
            data: BTreeMap::new(),
            unpacked: None,
            volumes: BTreeMap::new(),
            network: None,
            images: BTreeMap::new(),
            tags: BTreeMap::new(),
            containers: BTreeMap::new(),
            stopped: Vec::new(),
        }
    }

    /// Answers a request that changes nothing. Returns `None` for any other, which is a *step*.
    pub(super) fn read(&self, request: &Request, output: &mut Vec<u8>) -> Option<Response> {
        self.read_system(request)
            .or_else(|| self.read_docker(request))
            .or_else(|| self.read_compose(request))
            .or_else(|| self.read_data(request, output))
            .or_else(|| self.read_files(request))
            .or_else(|| self.read_images(request, output))
    }

    pub(super) fn take_step(&mut self, request: &Request, exchange: &Exchange<'_>) -> Response {
        self.change_docker(request, exchange)
            .or_else(|| self.change_compose(request, exchange))
            .or_else(|| self.change_data(request, exchange))
            .or_else(|| self.change_files(request, exchange))
            .or_else(|| self.change_images(request, exchange))
            .unwrap_or_else(|| panic!("add this request to simulation/host: {request:?}"))
    }

    fn read_system(&self, request: &Request) -> Option<Response> {
        Some(match request {
            Request::Lock(_) => respond(LockResult::Acquired),
            Request::Ping(_) | Request::ExcludeFromGit(_) => respond(()),
            Request::FindBridgeRule(_) => respond(None::<String>),
            Request::InspectHost(_) => respond(self.inspection()),
            _ => return None,
        })
    }

    fn inspection(&self) -> Inspection {
        Inspection {
            system: System {
                compose_version: "5.0.0".into(),
                docker_root: DOCKER_ROOT.into(),
                architecture: "amd64".into(),
                login_name: "operator".into(),
                login: LOGIN,
                ..System::default()
            },
            containers: self.listing(),
            volumes: self.volumes.values().cloned().collect(),
            networks: self.network.iter().map(|_| NETWORK.to_owned()).collect_tree(),
        }
    }

    /// Returns a number that no host has used.
    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }
}

fn respond(response: impl Serialize) -> Response {
    Ok(serde_json::to_vec(&response)?)
}

pub(super) fn volume_path(name: &str) -> String {
    format!("{DOCKER_ROOT}/volumes/{name}/_data")
}
