//! A cluster of two hosts that uses every kind of record. The snapshots and the recorded state both
//! come from it.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use weft_testbed::{Container, Echo, Host, Lab, Upstream, eventually, plugin_call};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Commands that build the cluster's state. Together they use every stored record type.
const SETUP: &[&str] = &[
    "network create lan -d bridge --icc=false --internal",
    "service create web --network app --port 80 --check tcp:80 --affinity 1m -p 8080:80 \
     --label a=b --reset-after 9s",
    "policy deny app --to db --force",
    "policy allow app --from web --to db --port 5432",
    "policy deny app --from db --to-cidr 192.0.2.0/24 --port 443 --force",
    "policy deny app --to web --audit",
    "network update app --label-ports 9000-9009 --docker-api traefik.",
    "service create pair --network app --port 80 --prefer standby \
     -p published=8082,target=80,allow-from=192.0.2.0/24",
    "policy allow app --from db --to-domain *.example.com --port 443",
    "service create media --network app --port 80 -p 7000-7009:7000-7009/udp",
    "network update secret --docker",
    "network create locked --subnet 10.43.0.0/24",
    "network create monitored --subnet 10.44.0.0/24 --metrics",
    "service create db.shop --network locked --port 5432",
    "policy deny locked",
    "policy allow locked --from api.shop --to db.shop --port 5432-5439",
    "policy allow locked --from api.shop --to-host --port 25",
    "policy allow locked --from api.shop --resolve example.org",
    "policy deny locked --from api.shop --resolve example.net",
    "policy allow locked --from job,weft.project= --to db.shop --port 5432",
    "expose app",
    "token create --uses 2",
    "issuer add h2",
    "node connect peer.example",
];

pub(crate) struct Scenario {
    /// The backend of the service `web` on h1.
    pub(crate) local: Container,
    /// The backend of the service `web` on h2.
    pub(crate) remote: Container,
    /// The other attached containers, which end when they are dropped.
    _labelled: [Container; 2],
    _servers: [Echo; 2],
    _upstream: Upstream,
    pub(crate) lab: Lab,
}

impl Scenario {
    /// Builds the cluster. `run` runs each of the `SETUP` commands, and returns its exit status.
    pub(crate) fn start(
        mut run: impl FnMut(&Host, &str) -> anyhow::Result<i32>,
    ) -> anyhow::Result<Self> {
        let lab = Lab::builder().hosts(2).build()?;
        let upstream = Upstream::start(&lab, |_| vec![[198, 51, 100, 7].into()])?;
        lab.form_cluster()?;
        let host = lab.host(1);
        lab.create_network(
            "app --ipv6 --label a=b --subnet 10.40.0.0/24 --aux-address nas=10.40.0.9",
        )?;
        lab.create_network("secret --encrypted --subnet 10.42.0.0/24")?;

        let local = start_backend(&lab, 1)?;
        let remote = start_backend(&lab, 2)?;
        let servers = [Echo::start(&local, 80)?, Echo::start(&remote, 80)?];

        host.sh("(cat /etc/hosts; echo 10.99.0.12 peer.example) >/run/hosts
                 mount --bind /run/hosts /etc/hosts")?;
        for command in SETUP {
            ensure!(run(host, command)? == 0, "`weft {command}` failed");
        }
        lab.host(2).weft("policy deny secret --from web2 --to db --force")?.ok()?;
        create_docker_network(host)?;

        local.reaches("web2.secret", TIMEOUT)?;
        eventually(TIMEOUT, "the service answers", || {
            local.exec(&["bash", "-c", "cat </dev/tcp/web.app/80"])?.ok()
        })?;
        // The service may have chosen the client itself, and such a connection leaves no flow.
        eventually(TIMEOUT, "the other backend answers", || {
            local.exec(&["bash", "-c", "cat </dev/tcp/web2.app/80"])?.ok()
        })?;

        let labelled = [host.container("labelled")?, host.container("drained")?];
        for container in &labelled {
            container.attach("app", "--service blog --label weft.publish=9000:80")?;
        }
        host.weft("drain drained")?.ok()?;

        // An unknown destination creates the drop counter, and a detached name creates `names.json`.
        ensure!(local.ping("10.42.0.200").is_err(), "an unused address answers");
        let former = host.container("former")?;
        former.attach("app", "")?;
        former.detach("app")?;
        host.weft("status --wait 50s")?.ok()?;

        Ok(Self { local, remote, _labelled: labelled, _servers: servers, _upstream: upstream, lab })
    }

    pub(crate) fn finish(self) {
        self.lab.finish();
    }
}

fn start_backend(lab: &Lab, index: u8) -> anyhow::Result<Container> {
    let container = lab.host(index).container(&format!("web{index}"))?;
    container.attach(
        "app",
        "--service web --alias www --label weft.scrape=true -p 8081:80 \
         --label traefik.enable=true --label weft.port=80",
    )?;
    container.attach("secret", "")?;
    Ok(container)
}

/// Calls the Docker plugin as the daemon would, so that the agent writes `docker.json`.
fn create_docker_network(host: &Host) -> anyhow::Result<()> {
    let (network, endpoint) = ("a".repeat(64), "b".repeat(64));
    let options = json!({"weft.network": "shop", "weft.keep": "true", "weft.bandwidth": "10mbit",
        "com.docker.network.driver.mtu": "1400", "weft.gateway": "true",
        "com.docker.network.host_ipv4": host.address(),
        "com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"});
    let create_network = json!({
        "NetworkID": network,
        "Options": {"com.docker.network.generic": options},
        "IPv4Data": [{"AddressSpace": "weft", "Pool": "10.41.0.0/24", "Gateway": "10.41.0.1/24"}],
    });
    for (method, body) in [
        ("IpamDriver.RequestPool", json!({"AddressSpace": "weft", "Pool": "10.41.0.0/24"})),
        ("NetworkDriver.CreateNetwork", create_network),
        (
            "NetworkDriver.CreateEndpoint",
            json!({"NetworkID": network, "EndpointID": endpoint,
                "Interface": {"Address": "10.41.0.7/24"}}),
        ),
    ] {
        let response = plugin_call(host, method, &body.to_string())?.body;
        ensure!(response.get("Err").or_else(|| response.get("Error")).is_none(), "{response}");
    }
    Ok(())
}
