//! A lab with three hosts that run weft, and one that runs the same projects on Docker bridges.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpListener},
    panic::resume_unwind,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rustix::process::setpriority_process;
use serde::Deserialize as _;
use weft_testbed::{
    Docker, Engine as _, Lab, Stop, Upstream, eventually, in_network_namespace, items, pace,
    use_cubic,
};

use super::{
    boot,
    clients::{Client, Repeater},
    injection, lock_down,
    model::Model,
    observation::{Finding, Side, StatusReport},
    power_off,
    project::{HOSTS, Part, Project, Series},
    rare,
    site::{NETWORK, Site, docker},
    step::{Setup, Step},
    store,
};
use crate::harness::{
    in_parallel,
    netns::Netns,
    node::{Node, Power, text},
    outcome::{Failure, Outcome},
    site_plan::SitePlan,
};

#[derive(Debug)]
pub(super) struct World {
    /// The DNS server and the service that the projects call outside the hosts.
    outside: (Upstream, Repeater),
    underlay: Arc<File>,
    /// The weft hosts, followed by the bridge's.
    pub(super) nodes: Vec<Node>,
    pub(super) lab: Lab,
    plan: SitePlan,
    files: PathBuf,
    docker_options: Vec<&'static str>,
}

impl World {
    /// Builds the lab, and starts the proxy. `previous` is the binary of the previous release.
    pub(super) fn build(setup: &Setup, previous: Option<&Path>) -> anyhow::Result<Self> {
        ensure!(
            !setup.previous || previous.is_some(),
            "these steps need the previous release: set WEFT_PREVIOUS"
        );
        let lab = setup.site.build_lab(HOSTS + 1)?;
        in_network_namespace(&lab.underlay_namespace(), use_cubic)?;
        let underlay = Arc::new(File::open(lab.underlay_namespace())?);
        let outside = serve_outside(&lab, &Netns::of(&underlay))?;
        let files = write_files(lab.dir())?;
        let mut docker_options = DOCKER_OPTIONS.to_vec();
        docker_options.extend(setup.live_restore.then_some("--live-restore"));
        let boot = |&number: &u8| {
            let mut node = Node::new(&lab, number, false, previous.filter(|_| setup.previous))?;
            fs::write(
                node.host.dir().join("resolv.conf"),
                format!("nameserver {}\n", lab.router()),
            )?;
            node.host.sh("mkdir /run/docker-api")?;
            let docker = node.docker.insert(Docker::start_with(&lab, number, &docker_options)?);
            let image = files.join("image.tar").display().to_string();
            docker.run_args(&["import", "-c", "ENV PATH=/usr/bin:/usr/sbin", &image, "empty"])?;
            anyhow::Ok(node)
        };
        // The hosts share the archive of the test image, which the first one writes.
        weft_testbed::make_image(lab.dir())?;
        let numbers: Vec<_> = (1..=HOSTS + 1).collect();
        let nodes =
            in_parallel(&numbers, numbers.len(), boot).into_iter().collect::<Result<_, _>>()?;
        lab.form_cluster_of(HOSTS)?;
        let world =
            Self { outside, underlay, nodes, lab, plan: setup.site.clone(), files, docker_options };
        world.create_networks()?;
        if setup.traefik {
            world
                .on_both_sites(|site| Ok(site.deploy(Project::Edge, &Model::new(setup))?))
                .map_err(|failure| {
                    anyhow::anyhow!("cannot start Traefik: {:?}", failure.into_violations())
                })?;
        }
        Ok(world)
    }

    /// Removes the lab.
    pub(super) fn finish(self) {
        drop((self.outside, self.nodes));
        self.lab.finish();
    }

    pub(super) fn site(&self, side: Side) -> Site<'_> {
        Site { side, nodes: &self.nodes, files: &self.files }
    }

    pub(super) fn start_client(&self, side: Side, series: Series) -> Client {
        let first = series.path()[0];
        // Every weft host forwards the proxy's port.
        let host = if first == Part::TRAEFIK { first.second_host() } else { first.host() };
        let to = SocketAddr::new(self.site(side).node(host).host.address(), first.port());
        Client::start(Netns::of(&self.underlay), to, series)
    }

    /// Returns the output of `weft status` on a host, if its agent responds.
    pub(super) fn status(&self, host: u8) -> Option<StatusReport> {
        if self.site(Side::Weft).node(host).power() == Power::AgentFrozen {
            return None;
        }
        let (start, status) = (Instant::now(), self.lab.host(host).status().ok()?);
        let findings = ["findings", "other_findings"].into_iter().flat_map(|it| items(&status[it]));
        let findings = findings.map(Finding::deserialize).collect::<Result<_, _>>().ok()?;
        Some(StatusReport { start, findings })
    }

    /// Performs `step` on both sites at once.
    pub(super) fn perform(&self, step: Step, before: &Model, after: &Model) -> Outcome {
        self.on_both_sites(|site| {
            match (step, site.side) {
                (Step::RestartDocker { host }, _) => {
                    docker(site.node(host)).stop_daemon("TERM")?;
                    docker(site.node(host)).start_daemon(&self.docker_options)?;
                }
                (Step::Reboot { host }, side) => {
                    site.node(host).power_off()?;
                    self.boot(site.node(host), side)?;
                }
                (Step::PowerOff, side) => power_off::run(&site, |node| self.boot(node, side))?,
                (Step::BeginIncident { incident }, Side::Weft) => {
                    injection::begin(incident, &site, &self.lab)?
                }
                (Step::EndIncident, Side::Weft) => {
                    let incident = before.incident.context("no incident has begun")?;
                    injection::end(incident, &site, &self.lab)?;
                }
                (Step::DrainHost { host }, Side::Weft) => site.drain_host(host)?,
                (Step::UndoDrain { host }, Side::Weft) => {
                    site.node(host).cli(&format!("drain h{host} --undo"))?;
                }
                (Step::RunStore, _) => store::run(&site)?,
                (Step::LockDown, Side::Weft) => self.lock_down(after)?,
                (Step::LockDownRare, _) => rare::lock_down(&site)?,
                (Step::UseRare, _) => rare::exercise(&site)?,
                (Step::Unlock, Side::Weft) => self.remove_policies()?,
                (Step::CrashAgent { host }, Side::Weft) => {
                    with_priority(|| site.node(host).crash_agent())?;
                }
                (Step::RestartAgent { host } | Step::UpgradeAgent { host }, Side::Weft) => {
                    if !after.previous.contains(&host) {
                        site.node(host).upgrade()?;
                    }
                    site.node(host).stop_agent(Stop::Gracefully)?;
                    with_priority(|| Ok(site.node(host).start_agent()?))?;
                }
                _ => site.perform(step, before, after)?,
            }
            Ok(())
        })?;
        // Docker cannot inspect a container while its exit waits for the agent.
        if !self.plan.links.is_empty() && after.incident.is_none() {
            // Try again if a container exits meanwhile.
            eventually(TIMEOUT, "the containers use CUBIC", || self.use_cubic_in_containers())?;
        }
        boot::check(&self.site(Side::Weft), step, after)
    }

    fn use_cubic_in_containers(&self) -> anyhow::Result<()> {
        let list_pids = "docker ps -q | xargs -r docker inspect -f '{{.State.Pid}}'";
        for node in self.cluster() {
            let pids = docker(node).script(list_pids)?.ok()?;
            for pid in pids.lines().filter(|pid| *pid != "0") {
                let namespace = node.process(pid.parse()?)?.join("ns/net");
                // In a crash loop, Docker can report an exited process at every attempt.
                if namespace.exists() {
                    in_network_namespace(&namespace, use_cubic)?;
                }
            }
        }
        Ok(())
    }

    /// Checks that a lock-down allows nothing that it has not observed.
    pub(super) fn check_lock_down(&self, model: &Model) -> Outcome {
        let sites = [Side::Bridge, Side::Weft].map(|side| self.site(side));
        lock_down::check(sites, model)
    }

    fn on_both_sites(&self, work: impl Fn(Site<'_>) -> Outcome + Sync) -> Outcome {
        in_parallel(&[Side::Bridge, Side::Weft], 2, |side| work(self.site(*side)))
            .into_iter()
            .collect()
    }

    fn cluster(&self) -> &[Node] {
        &self.nodes[..usize::from(HOSTS)]
    }

    fn create_networks(&self) -> anyhow::Result<()> {
        docker(self.site(Side::Bridge).node(1)).run(&format!("network create {NETWORK}"))?;
        let options = "--docker --label-ports 80 --docker-api traefik.,com.docker.compose.";
        let transport = if self.plan.encrypted { "--encrypted" } else { "" };
        self.lab.host(1).weft(&format!("network create {NETWORK} {options} {transport}"))?.ok()?;
        for node in self.cluster() {
            node.update(|state| state.power = Power::Up);
            eventually(TIMEOUT, "Docker has the network", || {
                docker(node).run(&format!("network inspect {NETWORK}"))
            })?;
        }
        Ok(())
    }

    /// Starts a host that has lost power.
    fn boot(&self, node: &Node, side: Side) -> anyhow::Result<()> {
        node.power_on(&self.lab)?;
        node.host.sh("mkdir /run/docker-api")?;
        if side == Side::Weft {
            node.start_agent()?;
        }
        docker(node).start_daemon(&self.docker_options)
    }

    /// Follows the policy guide, without recreating the projects, which would fail requests.
    fn lock_down(&self, model: &Model) -> Outcome {
        let (node, file) = (&self.nodes[0], self.lab.dir().join("policies.toml"));
        let start = Instant::now();
        node.cli(&format!("policy deny {NETWORK} --audit"))?;
        pace(AUDIT_TIME);
        lock_down::look_up(&self.site(Side::Weft), model)?;
        // A busy host can respond too late, and the file's header then warns the operator.
        let suggestion = eventually(TIMEOUT, "the suggestion is complete", || {
            // The hosts still have the flows of an earlier lock-down.
            let since = start.elapsed().as_secs() + 1;
            let text =
                node.host.weft(&format!("policy suggest {NETWORK} --since {since}s"))?.ok()?;
            ensure!(text.contains("No host's flows are missing"), "{text}");
            Ok(text)
        })?;
        fs::write(&file, suggestion)?;
        node.cli(&format!("apply -f {}", file.display()))?;
        Ok(())
    }

    /// Removes all policies, the denies first.
    fn remove_policies(&self) -> Outcome {
        let node = &self.nodes[0];
        let listed = node.host.weft_json(&format!("policy ls {NETWORK}"))?;
        let mut policies: Vec<_> = items(&listed).iter().collect();
        if policies.is_empty() {
            return Err(Failure::Refused(format!("no policy to remove in {listed}")));
        }
        policies.sort_by_key(|policy| policy["action"] != "deny");
        for policy in policies {
            node.cli(&format!("policy rm {NETWORK} {}", text(&policy["name"])))?;
        }
        Ok(())
    }
}

/// Runs `start` on a thread with a high priority, which the agent that it starts inherits.
///
/// systemd gives an agent its own share of the CPU. Here it has one share with every lab's Docker
/// daemons and clients, so a restart could outlast the 5 s after which glibc last sends a query.
fn with_priority(start: impl FnOnce() -> Outcome + Send) -> Outcome {
    let prioritised = || {
        // On Linux, this affects only the calling thread.
        setpriority_process(None, -20).context("cannot raise the agent's priority")?;
        start()
    };
    thread::scope(|scope| scope.spawn(prioritised).join()).unwrap_or_else(|it| resume_unwind(it))
}

fn serve_outside(lab: &Lab, underlay: &Netns) -> anyhow::Result<(Upstream, Repeater)> {
    let router = lab.router();
    let zone = move |name: &str| match name {
        lock_down::LOOKED_UP | lock_down::UNUSED => vec![[198, 51, 100, 1].into()],
        _ => name.starts_with("pay.example.com").then_some(router).into_iter().collect::<Vec<_>>(),
    };
    let listener = underlay.enter(|| TcpListener::bind((router, 9000)))?;
    listener.set_nonblocking(true)?;
    let accept = Repeater::start(move |_| while listener.accept().is_ok() {});
    Ok((Upstream::start(lab, zone)?, accept))
}

/// Writes the projects' files and their image to a directory in `lab`, and returns its path.
fn write_files(lab: &Path) -> anyhow::Result<PathBuf> {
    let dir = lab.join("files");
    fs::create_dir(&dir)?;
    FILES.iter().try_for_each(|(name, text)| fs::write(dir.join(name), text))?;
    let built = Command::new("sh").args(["image.sh", "image.tar"]).current_dir(&dir).output();
    let built = built.context("cannot run sh")?;
    ensure!(
        built.status.success(),
        "cannot build the image: {}",
        String::from_utf8_lossy(&built.stderr)
    );
    Ok(dir)
}

const FILES: &[(&str, &str)] = &[
    ("bridge.yaml", include_str!("files/bridge.yaml")),
    ("compose.yaml", include_str!("files/compose.yaml")),
    ("image.sh", include_str!("files/image.sh")),
    ("nginx.conf", include_str!("files/nginx.conf")),
    ("orders.py", include_str!("files/orders.py")),
    ("postgres.sh", include_str!("files/postgres.sh")),
    ("power-off.conf", include_str!("files/power-off.conf")),
    ("power-off.yaml", include_str!("files/power-off.yaml")),
    ("prometheus.yml", include_str!("files/prometheus.yml")),
    ("rare.yaml", include_str!("files/rare.yaml")),
    ("start.sh", include_str!("files/start.sh")),
    ("store.yaml", include_str!("files/store.yaml")),
    ("store.sh", include_str!("files/store.sh")),
    ("weft.yaml", include_str!("files/weft.yaml")),
];
const DOCKER_OPTIONS: [&str; 3] = [
    "-Hunix:///run/docker.sock",
    // Traefik mounts the directory of this socket, which outlives a restart of the daemon.
    "-Hunix:///run/docker-api/docker.sock",
    // A busy daemon needs more than the default 15 s to stop every project. If it gives up, it can
    // miss a container's exit, and the next daemon can neither stop nor restart that container.
    "--shutdown-timeout=50",
];
/// The time for which a lock-down observes the traffic. Every pool renews its connections in it.
const AUDIT_TIME: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_mins(1);
