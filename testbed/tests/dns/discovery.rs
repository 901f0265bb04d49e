//! Service discovery: hosts attached with `weft expose`, Prometheus scraping, and proxies that find
//! backends through DNS. `deploy/deps.sh web` installs the required programs.

use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    net::TcpStream,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Container, Daemon, Host, Lab, Stop, WebServer, eventually, holds_for};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn exposed_host_persists_until_hidden() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("appnet --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    lab.create_network("db --subnet 10.41.0.0/24")?;
    let (one, two) = (lab.host(1), lab.host(2));
    let far = two.container("far")?;
    far.attach("appnet", "")?;
    let near = one.container("near")?;
    near.attach("appnet", "")?;

    one.weft("expose appnet db")?.ok()?;
    let own = address(one, "appnet")?;
    one.weft(&format!("expose appnet --ip {own}"))?.ok()?;
    ensure!(address(one, "appnet")? == own);
    one.weft("expose appnet --ip 10.40.0.77")?
        .refused(1, &["appnet", &own, "10.40.0.77", "hide"])?;
    let check = |what: &str, containers: &[&Container]| -> anyhow::Result<()> {
        for container in containers {
            for ip in container.on("appnet")?.ips() {
                let ip = ip.to_string();
                eventually(
                    TIMEOUT,
                    &format!("{what}: the host reaches {}", container.name()),
                    || one.exec(&["ping", "-n", "-c1", "-W1", &ip])?.ok(),
                )?;
            }
            container.reaches(&own, TIMEOUT).with_context(|| what.to_owned())?;
            // The host's DNS name is its node name.
            eventually(
                TIMEOUT,
                &format!("{what}: h1 resolves to the host's overlay address"),
                || {
                    let ips = container.resolve("h1")?;
                    ensure!(ips.iter().any(|ip| ip.to_string() == own), "{ips:?}");
                    Ok::<_, anyhow::Error>(())
                },
            )?;
        }
        Ok(())
    };
    check("after `weft expose`", &[&far, &near])?;
    let defaults = one.sh("ip route show default")?;
    ensure!(!defaults.contains("wfx"), "{defaults}");

    one.stop_agent(Stop::Killed)?;
    one.exec(&["ping", "-n", "-c1", "-W1", &own])?.ok()?;
    one.start_agent()?;
    check("after an agent crash", &[&far, &near])?;

    // The agent recreates the host's overlay interface after an external deletion.
    one.sh("for link in $(ls /sys/class/net | grep wfx); do ip link del $link; done")?;
    check("after deleting the interface", &[&far, &near])?;

    one.power_off()?;
    lab.power_on(1)?;
    one.start_agent()?;
    check("after a reboot", &[&far])?;

    one.weft("hide appnet")?.ok()?;
    one.weft("hide appnet")?.ok()?;
    ensure!(!one.sh("ip address")?.contains(&own));
    let listed = one.weft("ps --node h1 --network db")?.ok()?;
    ensure!(listed.contains("h1"), "{listed}");
    one.weft("hide db nope")?.refused(1, &["nope"])?;
    ensure!(!one.sh("ls /sys/class/net")?.contains("wfx"));

    // `weft expose` rejects a subnet that overlaps a host route, and names that route.
    one.sh("ip route add 10.41.0.0/16 via $(ip -4 route show dev eth0 | grep -o 'src [0-9.]*' | cut -d' ' -f2)")?;
    one.weft("expose db")?.refused(1, &["10.41.0.0/24", "10.41.0.0/16", "eth0"])?;
    let endpoints = one.weft_json("ps --node h1 --network db")?;
    ensure!(endpoints.as_array().is_some_and(Vec::is_empty), "{endpoints}");
    lab.finish();
    Ok(())
}

#[test]
fn prometheus_discovers_targets_on_all_hosts() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(4).build()?;
    // Prometheus scrapes h2 directly, and the other agents through h1.
    lab.host(2).configure("metrics = \"0.0.0.0:9480\"\n")?;
    lab.form_cluster_of(3)?;
    lab.host(1).weft("network create appnet --subnet 10.40.0.0/24")?.ok()?;
    let mut exporters = Vec::new();
    for index in 1..=3 {
        eventually(TIMEOUT, "the host has the network", || {
            lab.host(index).weft("network inspect appnet")?.ok()
        })?;
        exporters.push(Exporter::start(lab.host(index), &format!("c{index}"))?);
    }
    let mute = lab.host(2).container("mute")?;
    mute.attach("appnet", "")?;
    let scraper = lab.host(1);
    scraper.weft("expose appnet")?.ok()?;

    let prometheus = Prometheus::start(scraper, "scrape/prometheus.yml")?;
    let all: BTreeSet<String> =
        ["c1", "c2", "c3", "h1", "h2", "h3"].into_iter().map(str::to_owned).collect();

    prometheus.wait_for_targets(&all)?;
    for name in ["c1", "c2", "c3"] {
        let found = prometheus.wait_for_sample("weft_example", name)?;
        let labels = &found["metric"];
        ensure!(
            labels["network"] == "appnet" && labels["host"] == format!("h{}", &name[1..]),
            "{found}"
        );
    }

    // Each target has its own host's values. h1 also has the endpoint from `weft expose`.
    for (name, expected) in [("h1", "2"), ("h3", "1")] {
        let found = prometheus.wait_for_sample("weft_endpoints_local", name)?;
        ensure!(found["value"][1] == expected, "{name}: {found}");
    }

    let gone = exporters.remove(1);

    gone.container.kill();
    // Stop the container's nginx too, because it would keep the namespace alive.
    drop(gone);
    let mut expected = all.clone();
    expected.remove("c2");
    prometheus.wait_for_targets(&expected)?;

    exporters.push(Exporter::start(lab.host(3), "c4")?);
    expected.insert("c4".into());
    prometheus.wait_for_targets(&expected)?;

    // The targets on a failed host stay listed as down, so that an alert can fire.

    lab.host(3).power_off()?;
    let down: BTreeSet<String> = ["c3", "c4", "h3"].map(str::to_owned).into();
    prometheus.wait_for_targets_down(&expected, &down)?;
    holds_for(Duration::from_secs(5), "the failed host's targets stay listed", || {
        // A scrape times out after its interval of 1 s, so on a busy machine a healthy target can
        // be down for a moment too.
        let failing = prometheus.failing_targets(&expected)?;
        ensure!(failing.is_superset(&down), "only {failing:?} are down");
        Ok(())
    })?;
    scraper.weft("node rm h3")?.ok()?;
    lab.join(4)?;
    expected.insert("h4".into());
    prometheus.wait_for_targets(&(&expected - &down))?;
    drop(prometheus);
    lab.finish();
    Ok(())
}

#[test]
fn prometheus_scrapes_exporters_with_host_networking() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let mut exporters = Vec::new();
    for host in lab.hosts() {
        let dir = text(host.dir());
        let config = format!("{dir}/nginx.conf");
        fs::write(&config, EXPORTER.replace("DIR", &dir).replace("/stats", "/metrics"))?;
        exporters.push(Daemon::start(host, "exporter", &["nginx", "-p", &dir, "-c", &config])?);
    }

    let prometheus = Prometheus::start(lab.host(1), "scrape/host-exporters.yml")?;

    for host in lab.hosts() {
        prometheus.wait_for_sample("weft_example", host.name())?;
    }
    drop((prometheus, exporters));
    lab.finish();
    Ok(())
}

#[test]
fn haproxy_and_nginx_track_backends_by_dns() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("appnet --subnet 10.40.0.0/24")?;
    let mut backends = Vec::new();
    for index in 1..=2 {
        backends.push(web(lab.host(index), &format!("web{index}"))?);
    }
    let host = lab.host(3);
    host.weft("service create web --network appnet --port 80 --vip none")?.ok()?;
    host.weft("expose appnet")?.ok()?;
    let haproxy = example("haproxy/haproxy.cfg");
    let haproxy = Daemon::start(host, "haproxy", &["haproxy", "-db", "-f", &text(&haproxy)])?;
    let nginx = example("nginx/nginx.conf");
    let prefix = text(host.dir());
    // Create the directory that the nginx package would create.
    host.sh("mkdir -p /var/lib/nginx")?;
    let nginx = Daemon::start(host, "nginx", &["nginx", "-p", &prefix, "-c", &text(&nginx)])?;

    let answers = |proxy: &str, port: u16, expected: &[&str]| {
        let expected: BTreeSet<String> = expected.iter().map(|name| (*name).to_owned()).collect();
        let log = || format!("{} {}", haproxy.log(), nginx.log());
        eventually(TIMEOUT, &format!("{proxy} balances across {expected:?}"), || {
            let mut seen = BTreeSet::new();
            for _ in 0..4 * expected.len().max(3) {
                seen.insert(http_get(host, port, "/")?.trim().to_owned());
            }
            ensure!(seen == expected, "{seen:?} {}", log());
            Ok::<_, anyhow::Error>(())
        })
    };
    let both = |what: &str, expected: &[&str]| -> anyhow::Result<()> {
        answers("HAProxy", 8083, expected)
            .and_then(|()| answers("nginx", 8081, expected))
            .context(what.to_owned())
    };
    both("two backends", &["web1", "web2"])?;
    backends.push(web(lab.host(3), "web3")?);
    both("web3 added", &["web1", "web2", "web3"])?;
    let (first, server) = backends.remove(0);
    first.kill();
    drop(server);
    both("web1 killed", &["web2", "web3"])?;
    lab.host(2).weft("drain web2")?.ok()?;
    both("web2 drained", &["web3"])?;

    // These are more backends than a UDP response holds.
    let names: Vec<_> = (3..23).map(|number| format!("web{number}")).collect();
    for name in &names[1..] {
        backends.push(web(host, name)?);
    }
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    both("20 backends", &names)?;
    drop((haproxy, nginx));
    lab.finish();
    Ok(())
}

#[test]
fn service_resolves_to_vip_and_tasks_to_backends() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("appnet --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    let client = lab.host(1).container("client")?;
    client.attach("appnet", "")?;
    let mut members = Vec::new();
    for (index, name) in [(1, "web1"), (2, "web2")] {
        let container = lab.host(index).container(name)?;
        container.attach("appnet", "--service web")?;
        members.push(container);
    }
    let ips = |name: &str| -> anyhow::Result<BTreeSet<String>> {
        Ok(client.resolve(name)?.iter().map(ToString::to_string).collect())
    };
    let own: BTreeSet<String> = members
        .iter()
        .map(|member| Ok(member.on("appnet")?.ips().map(|ip| ip.to_string()).collect::<Vec<_>>()))
        .collect::<anyhow::Result<Vec<_>>>()?
        .into_iter()
        .flatten()
        .collect();
    let is = |name: &str, expected: &BTreeSet<String>| -> anyhow::Result<()> {
        eventually(TIMEOUT, &format!("{name} resolves to {expected:?}"), || {
            let found = ips(name)?;
            ensure!(found == *expected, "{found:?}");
            Ok::<_, anyhow::Error>(())
        })?;
        Ok(())
    };
    is("tasks.web", &own)?;
    // Without a VIP, each lookup returns some ready backends, and repeated lookups cover all of
    // them.
    let mut seen = BTreeSet::new();
    eventually(TIMEOUT, "lookups of web have returned every backend", || {
        seen.extend(ips("web")?);
        ensure!(seen == own, "{seen:?}");
        Ok::<_, anyhow::Error>(())
    })?;
    lab.host(2).weft("service create web --network appnet --port 80:8080")?.ok()?;
    let vips: BTreeSet<String> = eventually(TIMEOUT, "web resolves to its VIPs", || {
        let found = ips("web.appnet.weft.internal")?;
        ensure!(found.is_disjoint(&own) && found.len() == 2, "{found:?}");
        Ok::<_, anyhow::Error>(found)
    })?;
    is("web", &vips)?;
    is("tasks.web", &own)?;
    let shown = lab.host(1).weft("resolve web --network appnet")?.ok()?;
    ensure!(vips.iter().all(|ip| shown.contains(ip)), "{shown}");

    lab.host(2).weft("drain web2")?.ok()?;
    let first: BTreeSet<String> = members[0].on("appnet")?.ips().map(|ip| ip.to_string()).collect();
    is("tasks.web", &first)?;
    is("web", &vips)?;
    // A draining container still resolves by its own name.
    eventually(TIMEOUT, "web2 resolves", || {
        ensure!(ips("web2")?.len() == 2);
        Ok(())
    })?;

    let one = lab.host(1);
    for (state, expected) in [("ready", 1.0), ("draining", 1.0), ("unhealthy", 0.0)] {
        let labels = ["network=\"appnet\"", "service=\"web\"", &format!("state=\"{state}\"")];
        eventually(TIMEOUT, &format!("{expected} backends are {state}"), || {
            let found = one.metrics()?.sum("weft_service_backends", &labels);
            ensure!(found == expected, "{found} {state}: {}", one.metrics()?.text());
            Ok(())
        })?;
    }
    ensure!(one.metrics()?.sum("weft_service_changes_total", &["network=\"appnet\""]) > 0.0);
    ensure!(one.metrics()?.sum("weft_dns_queries_total", &["network=\"appnet\""]) > 0.0);
    one.weft("network rm appnet --force")?.ok()?;
    eventually(TIMEOUT, "the removed network's metrics are deleted", || {
        let text = one.metrics()?.text().to_owned();
        let left: Vec<_> =
            text.lines().filter(|line| line.contains("network=\"appnet\"")).collect();
        ensure!(left.is_empty() && !text.contains("service=\"web\""), "{left:?}");
        Ok::<_, anyhow::Error>(())
    })?;
    lab.finish();
    Ok(())
}

/// A container with Prometheus scrape labels, in which nginx serves one metric.
struct Exporter {
    container: Container,
    _nginx: Daemon,
}

impl Exporter {
    fn start(host: &Arc<Host>, name: &str) -> anyhow::Result<Self> {
        let container = host.container(name)?;
        container.attach(
            "appnet",
            "--label prometheus.io/scrape=true --label prometheus.io/port=9100 --label prometheus.io/path=/stats",
        )?;
        let dir = host.dir().join(format!("{name}.exporter"));
        fs::create_dir_all(&dir)?;
        let config = dir.join("nginx.conf");
        fs::write(&config, EXPORTER.replace("DIR", &text(&dir)))?;
        let namespace = format!("--net=/proc/{}/ns/net", container.pid());
        let argv = ["nsenter", &namespace, "nginx", "-p", &text(&dir), "-c", &text(&config)];
        let nginx = Daemon::start(host, &format!("exporter-{name}"), &argv)?;
        Ok(Self { container, _nginx: nginx })
    }
}

const EXPORTER: &str = "
daemon off;
master_process off;
pid DIR/nginx.pid;
error_log DIR/error.log;
events {}
http {
  access_log off;
  client_body_temp_path DIR/body;
  proxy_temp_path DIR/proxy;
  fastcgi_temp_path DIR/fastcgi;
  uwsgi_temp_path DIR/uwsgi;
  scgi_temp_path DIR/scgi;
  server {
    listen 9100;
    location /stats { default_type text/plain; return 200 \"weft_example 1\\n\"; }
  }
}
";

/// A Prometheus server that uses an example configuration with shorter intervals.
struct Prometheus {
    host: Arc<Host>,
    daemon: Daemon,
}

impl Prometheus {
    fn start(host: &Arc<Host>, path: &str) -> anyhow::Result<Self> {
        let config = fs::read_to_string(example(path))?;
        let config = config
            .replace("- url:", "- refresh_interval: 1s\n        url:")
            .replace("scrape_interval: 15s", "scrape_interval: 1s");
        let file = host.dir().join("prometheus.yml");
        fs::write(&file, config)?;
        let argv = [
            "prometheus",
            &format!("--config.file={}", text(&file)),
            &format!("--storage.tsdb.path={}", text(&host.dir().join("prometheus"))),
            "--web.listen-address=127.0.0.1:9090",
            "--log.level=warn",
        ];
        let daemon = Daemon::start(host, "prometheus", &argv)?;
        Ok(Self { host: Arc::clone(host), daemon })
    }

    fn get(&self, path: &str) -> anyhow::Result<Value> {
        let body = http_get(&self.host, 9090, &format!("/api/v1/{path}"))?;
        serde_json::from_str(&body).with_context(|| format!("{path}: {body}"))
    }

    /// Waits for a sample of `instance`. Prometheus lists a target as up before it stores the scrape.
    fn wait_for_sample(&self, metric: &str, instance: &str) -> anyhow::Result<Value> {
        eventually(TIMEOUT, &format!("Prometheus has {metric} of {instance}"), || {
            let found =
                self.get(&format!("query?query={metric}%7Binstance%3D%22{instance}%22%7D"))?;
            found["data"]["result"].get(0).cloned().with_context(|| found.to_string())
        })
    }

    /// Waits until the targets are exactly `expected` and all of them are up.
    fn wait_for_targets(&self, expected: &BTreeSet<String>) -> anyhow::Result<()> {
        self.wait_for_targets_down(expected, &BTreeSet::new())
    }

    /// Waits until the targets are exactly `expected` and the failing targets are exactly `down`.
    fn wait_for_targets_down(
        &self,
        expected: &BTreeSet<String>,
        down: &BTreeSet<String>,
    ) -> anyhow::Result<()> {
        let what = format!("Prometheus has the targets {expected:?}, with {down:?} down");
        eventually(TIMEOUT, &what, || {
            let failing = self.failing_targets(expected)?;
            ensure!(failing == *down, "{failing:?} are down: {}", self.daemon.log());
            Ok(())
        })
    }

    /// Returns the targets that are not up. Fails unless the targets are exactly `expected`.
    fn failing_targets(&self, expected: &BTreeSet<String>) -> anyhow::Result<BTreeSet<String>> {
        let found = self.get("targets?state=active")?;
        let targets =
            found["data"]["activeTargets"].as_array().context("`activeTargets` is not an array")?;
        let named = |target: &Value| target["labels"]["instance"].as_str().map(str::to_owned);
        let names: BTreeSet<String> = targets.iter().filter_map(named).collect();
        ensure!(names == *expected, "the targets are {names:?}: {}", self.daemon.log());

        let failing = targets.iter().filter(|target| target["health"] != "up");
        Ok(failing.filter_map(named).collect())
    }
}

fn web(host: &Arc<Host>, name: &str) -> anyhow::Result<(Container, WebServer)> {
    let container = host.container(name)?;
    container.attach("appnet", "--service web")?;
    let server = WebServer::start(&container)?;
    Ok((container, server))
}

/// Returns the IPv4 address of an exposed host on `network`.
fn address(host: &Host, network: &str) -> anyhow::Result<String> {
    let found = host.weft_json(&format!("ps --node {} --network {network}", host.name()))?;
    let own = found.as_array().into_iter().flatten().find(|e| e["name"] == host.name());
    let text = own
        .and_then(|own| own["addresses"][0].as_str())
        .context("the host is not exposed on the network")?;
    Ok(text.split('/').next().unwrap_or(text).to_owned())
}

/// Sends a GET request to a loopback port on `host` and returns the response body.
fn http_get(host: &Host, port: u16, path: &str) -> anyhow::Result<String> {
    let mut stream = host.inside(|| Ok(TcpStream::connect(("127.0.0.1", port))?))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    let answer = std::io::read_to_string(stream)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("malformed HTTP response")?;
    ensure!(head.contains(" 200 "), "{answer}");
    Ok(body.to_owned())
}

fn example(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples").join(path)
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
