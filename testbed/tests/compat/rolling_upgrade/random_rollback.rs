//! Makes random changes, rolls back, and restarts the containers. A connection that was denied must
//! stay denied.
//!
//! `WEFT_ROLLBACK_SEEDS="7 8"` selects seeds.

#![expect(clippy::print_stdout, reason = "a failure needs the commands that led to it")]

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use weft_testbed::{
    Container, Engine as _, Host, Lab, Podman, eventually, in_network_namespace, pace,
    previous_release,
};

use super::{TIMEOUT, WARM_UP, install, replace_agent};

/// The name of each container, and the selectors that may match it. The label of container N publishes
/// port 809N. Podman runs them on alternating hosts.
const CONTAINERS: [(&str, &[&str]); 6] = [
    ("shop-web-1", &["web.shop", "web"]),
    ("shop-db-1", &["db.shop", "db"]),
    ("blog-db-1", &["db.blog", "db"]),
    ("blog-web-1", &["web.blog", "web"]),
    ("db", &["db,weft.project=", "db"]),
    ("job", &["job,weft.project=", "job"]),
];
const CONFLIST: &str = include_str!("../../../../deploy/cni/weft.conflist");
const OUTSIDE: &str = "outside";

/// A source, a destination, and the port through which it is reached.
type Connection = (&'static str, &'static str, u16);

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn rollback_opens_nothing() -> anyhow::Result<()> {
    let seeds = env::var("WEFT_ROLLBACK_SEEDS").unwrap_or_else(|_| "1 2".into());
    for seed in seeds.split_whitespace() {
        run(seed.parse()?).with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

fn run(seed: u64) -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let host = lab.host(1);
    let mut random = StdRng::seed_from_u64(seed);
    let current = fs::read_link(host.dir().join("bin/weft"))?;
    let previous = previous_release()?;
    lab.hosts().iter().try_for_each(|host| install(host, &previous))?;

    let site = Site::start(&lab)?;
    let sh = |command: &str| {
        println!("{command}");
        host.sh(command).map(drop)
    };
    // The previous release writes the first records.
    let services: Vec<_> = CONTAINERS[..4].iter().enumerate().collect();
    for (turn, (at, (_, names))) in services.sample(&mut random, 3).enumerate() {
        if turn == 1 {
            site.switch_to(lab.hosts(), &current)?;
        }
        let port = format!("{} 809{at}:80", names[0]);
        let changes = [
            format!("weft publish {port}; weft unpublish {port}"),
            format!("weft publish {port} --allow-from 192.0.2.0/24"),
            format!("weft service create {} --network app --force", names[0]),
            format!(
                "weft service create {0} --network app --force || weft service inspect {0}",
                names[1]
            ),
        ];
        sh(changes.choose(&mut random).context("no changes")?)?;
    }
    let selectors: Vec<_> = CONTAINERS.iter().flat_map(|it| it.1).chain([&"*"]).collect();
    for action in ["deny"; 7].into_iter().chain(["allow"; 3]) {
        let [from, to] = [(); 2].map(|()| selectors.choose(&mut random).expect("not empty"));
        let port = ["", "--port 80", "--port 10-99"].choose(&mut random).expect("not empty");
        let command = format!("policy {action} app --from {from} --to {to} {port}");
        println!("weft {command}");
        // weft refuses an allow that would cancel a deny, or whose name several projects have.
        let added = host.weft(&command)?;
        let reasons = ["lies wholly within", "several projects have"];
        let is_refused = reasons.iter().any(|reason| added.stderr.contains(reason));
        ensure!(added.code == 0 || is_refused, "{added}");
    }

    let before = site.denied()?;
    ensure!(before.iter().any(|it| it.2 == 80) && before.iter().any(|it| it.2 != 80), "{before:?}");

    for index in [1, 0] {
        site.switch_to(&lab.hosts()[index..=index], &previous)?;
        for (name, _) in CONTAINERS.iter().skip(index).step_by(2) {
            site.engines[index].run(&format!("restart -t 0 {name}"))?;
        }
        let opened = &before - &site.denied()?;
        ensure!(opened.is_empty(), "the rollback of h{} opens {opened:?}", index + 1);
    }
    drop(site);
    lab.finish();
    Ok(())
}

struct Site<'a> {
    lab: &'a Lab,
    engines: [Podman; 2],
}

impl<'a> Site<'a> {
    fn start(lab: &'a Lab) -> anyhow::Result<Self> {
        lab.form_cluster()?;
        lab.create_network("app --subnet 10.40.0.0/24 --label-ports 8090-8099")?;
        let start = |index| Podman::start(lab, index, &[("app.conflist", CONFLIST)]);
        let site = Self { lab, engines: [start(1)?, start(2)?] };
        for (at, (name, selectors)) in CONTAINERS.iter().enumerate() {
            let mut options = format!("--network app --label weft.publish=809{at}:80");
            if let Some((service, project)) = selectors[0].split_once('.').filter(|_| at < 4) {
                let label = "--label com.docker.compose";
                options += &format!(
                    " --network-alias {service} {label}.project={project} {label}.service={service} \
                     {label}.container-number=1"
                );
                // The blog also names its services, as Docker's driver does.
                if project == "blog" {
                    options += &format!(" --label weft.service={service}");
                }
            }
            site.engines[at % 2].try_container(name, &options, "httpd -f -p 80 -h /etc")?.ok()?;
        }
        eventually(TIMEOUT, "every connection works", || {
            let denied = site.probe()?;
            ensure!(denied.is_empty(), "{denied:?}");
            Ok(())
        })?;
        Ok(site)
    }

    fn switch_to(&self, hosts: &[Arc<Host>], binary: &Path) -> anyhow::Result<()> {
        for host in hosts {
            replace_agent(host, binary)?;
            self.lab.wait_all_alive(TIMEOUT)?;
        }
        pace(WARM_UP);
        Ok(())
    }

    /// Returns the connections that fail, once two rounds of probes agree.
    fn denied(&self) -> anyhow::Result<BTreeSet<Connection>> {
        eventually(TIMEOUT, "the hosts converge", || {
            let denied = self.probe()?;
            // No change closes this port.
            ensure!(
                !denied.contains(&(OUTSIDE, "job", 8095)) && denied == self.probe()?,
                "{denied:?}"
            );
            Ok(denied)
        })
    }

    fn probe(&self) -> anyhow::Result<BTreeSet<Connection>> {
        let (mut sources, mut probes) = (BTreeMap::new(), Vec::new());
        sources.insert(OUTSIDE, self.lab.underlay_namespace());
        for ((at, (name, _)), port) in CONTAINERS.into_iter().enumerate().zip(8090..) {
            let format = "{{.State.Pid}},{{.NetworkSettings.Networks.app.IPAddress}}";
            let found = self.engines[at % 2].run(&format!("inspect -f {format} {name}"))?;
            let (pid, ip) = found.split_once(',').context("no address")?;
            sources.insert(
                name,
                Container::running(&self.lab.hosts()[at % 2], name, pid.parse()?).namespace()?,
            );
            let own = SocketAddr::new(ip.parse()?, 80);
            probes.extend(
                CONTAINERS.iter().filter(|it| it.0 != name).map(|it| ((it.0, name, 80), own)),
            );
            let hosts = self.lab.hosts().iter();
            probes.extend(hosts.map(|it| ((OUTSIDE, name, port), (it.address(), port).into())));
        }
        let mut denied: BTreeSet<_> = probes.iter().map(|it| it.0).collect();
        thread::scope(|scope| {
            let start = |&(connection, to): &(Connection, SocketAddr)| {
                let connect =
                    move || Ok(TcpStream::connect_timeout(&to, Duration::from_secs(2)).is_ok());
                let from = &sources[connection.0];
                (connection, scope.spawn(move || in_network_namespace(from, connect)))
            };
            for (connection, probe) in probes.iter().map(start).collect::<Vec<_>>() {
                if probe.join().expect("a probe does not panic")? {
                    denied.remove(&connection);
                }
            }
            Ok(denied)
        })
    }
}
