//! Tests Docker's plugin protocol without a daemon, by replaying calls recorded from Docker 20.10
//! and 26.1 and by sending malformed or interrupted sequences.

use std::{
    collections::BTreeMap, io::Read as _, os::unix::net::UnixListener, thread, time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{Clock, Host, Lab, Stop, eventually, plugin_call};

const TIMEOUT: Duration = Duration::from_mins(1);
const DOCKER_20: &str = include_str!("../../../agent/tests/engines/docker-20.10.jsonl");
const DOCKER_26: &str = include_str!("../../../agent/tests/engines/docker-26.1.jsonl");

const NETWORK: &str = "4d4a39a0dace29a88d4294102af9bb61688e5d961682d7ae23408191561eab9b";
const ENDPOINT: &str = "6ba33e5566275fef82b6f9e08c0e0313b551cc33e74a8d4216323d6757c1f609";
const SANDBOX: &str = "/run/docker/netns/8940ce25c163";

/// Sends a plugin request, checks that it succeeds and returns the response body.
fn call(host: &Host, method: &str, body: &Value) -> anyhow::Result<Value> {
    let answer = plugin_call(host, method, &body.to_string())?;
    ensure!(answer.status == 200, "{method} {body}: {answer:?}");
    ensure!(answer.body.get("Err").is_none(), "{method} {body}: {answer:?}");
    Ok(answer.body)
}

/// Sends a plugin request and checks that it fails with all of `words` in the error.
fn refused(host: &Host, method: &str, body: &str, words: &[&str]) -> anyhow::Result<()> {
    let answer = plugin_call(host, method, body)?;
    let error =
        answer.body["Err"].as_str().with_context(|| format!("{method} {body}: {answer:?}"))?;
    for word in words {
        ensure!(
            error.contains(word),
            "{method} {body}: the error does not contain {word:?}: {error}"
        );
    }
    Ok(())
}

/// Returns the number of endpoints in the cluster, as seen from `host`.
fn endpoints(host: &Host) -> anyhow::Result<usize> {
    Ok(host.weft_json("ps")?.as_array().map_or(0, Vec::len))
}

/// The state of a replay. It maps recorded pool ids and addresses to the ones that the agent
/// returned, and substitutes them in later requests.
#[derive(Default)]
struct Replay {
    renamed: BTreeMap<String, String>,
}

impl Replay {
    fn run(&mut self, host: &Host, recording: &str, twice: bool) -> anyhow::Result<()> {
        let mut calls = 0;
        for line in recording.lines() {
            let line: Value = serde_json::from_str(line)?;
            let Some(method) = line["call"].as_str() else { continue };
            let request = self.rename(&line["request"]);
            let answer = call(host, method, &request).with_context(|| line.to_string())?;
            if twice && !method.starts_with("IpamDriver.Request") {
                let again = call(host, method, &request)?;
                ensure!(again == answer, "{method} is not idempotent: {again} after {answer}");
            }
            self.compare(host, method, &line["answer"], &answer)?;
            calls += 1;
        }
        ensure!(calls > 40, "the recording has only {calls} calls");
        Ok(())
    }

    fn rename(&self, request: &Value) -> Value {
        let mut text = request.to_string();
        for (old, new) in &self.renamed {
            text = text.replace(&format!("\"{old}"), &format!("\"{new}"));
        }
        serde_json::from_str(&text).expect("replacing strings should keep the JSON valid")
    }

    /// Checks a response against the recorded one. Ids, addresses and link names may differ.
    fn compare(
        &mut self,
        host: &Host,
        method: &str,
        old: &Value,
        new: &Value,
    ) -> anyhow::Result<()> {
        let different = || format!("{method}: {new}, recorded {old}");
        match method {
            "IpamDriver.RequestPool" => {
                ensure!(old["Pool"] == new["Pool"], different());
                let id = new["PoolID"].as_str().with_context(different)?;
                self.renamed.insert("POOL".into(), id.into());
            }
            "IpamDriver.RequestAddress" => {
                let address =
                    |answer: &Value| answer["Address"].as_str().map(|a| a.replace("/24", ""));
                let (old, new) =
                    (address(old).context("no address")?, address(new).context("no address")?);
                ensure!(new.starts_with("10.88.0."), different());
                self.renamed.insert(old, new);
            }
            "NetworkDriver.CreateEndpoint" => {
                let has = |answer: &Value| !answer["Interface"]["MacAddress"].is_null();
                ensure!(has(old) == has(new), different());
            }
            "NetworkDriver.Join" => {
                ensure!(
                    new["InterfaceName"]["DstPrefix"] == "eth" && new.get("Gateway").is_none(),
                    different()
                );
                let link = new["InterfaceName"]["SrcName"].as_str().with_context(different)?;
                let shown = host.sh(&format!("ip -o link show {link}"))?;
                ensure!(shown.contains("mtu 1450") && shown.contains("state DOWN"), "{shown}");
            }
            _ => ensure!(old == new, different()),
        }
        Ok(())
    }
}

#[test]
fn recorded_calls_replay_idempotently() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    Replay::default().run(host, DOCKER_20, false)?;
    // The Docker 20.10 recording ends without removing its network.
    let remaining = endpoints(host)?;
    Replay::default().run(host, DOCKER_26, true)?;
    ensure!(endpoints(host)? == remaining, "the replay leaked endpoints");
    lab.finish();
    Ok(())
}

/// The pool id and endpoint address of a Docker network that maps to the cluster network `app`.
struct Created {
    pool: Value,
    address: String,
}

fn make(host: &Host) -> anyhow::Result<Created> {
    let pool = make_network(host)?;
    let address = request_address(host, &pool)?;
    let interface = json!({"Address": address, "AddressIPv6": "", "MacAddress": ""});
    let endpoint = json!({"NetworkID": NETWORK, "EndpointID": ENDPOINT, "Interface": interface, "Options": {}});
    call(host, "NetworkDriver.CreateEndpoint", &endpoint)?;
    let (address, _) = address.split_once('/').context("the address has no prefix length")?;
    Ok(Created { pool, address: address.to_owned() })
}

/// Creates a Docker network that maps to the cluster network `app`, and returns its pool id.
fn make_network(host: &Host) -> anyhow::Result<Value> {
    let request =
        json!({"AddressSpace": "weft", "Pool": "", "SubPool": "", "Options": {}, "V6": false});
    let response = call(host, "IpamDriver.RequestPool", &request)?;
    let pool = response["PoolID"].clone();
    let options = json!({"RequestAddressType": "com.docker.network.gateway"});
    let gateway = json!({"PoolID": pool, "Address": "", "Options": options});
    let gateway = call(host, "IpamDriver.RequestAddress", &gateway)?["Address"].clone();
    let data = json!({"AddressSpace": "weft", "Gateway": gateway, "Pool": response["Pool"]});
    let options = json!({"com.docker.network.generic": {"weft.network": "app"}});
    let network =
        json!({"NetworkID": NETWORK, "Options": options, "IPv4Data": [data], "IPv6Data": []});
    call(host, "NetworkDriver.CreateNetwork", &network)?;
    Ok(pool)
}

fn request_address(host: &Host, pool: &Value) -> anyhow::Result<String> {
    let request = json!({"PoolID": pool, "Address": "", "Options": null});
    let response = call(host, "IpamDriver.RequestAddress", &request)?;
    Ok(response["Address"].as_str().context("the response has no address")?.to_owned())
}

fn join() -> Value {
    json!({"NetworkID": NETWORK, "EndpointID": ENDPOINT, "SandboxKey": SANDBOX, "Options": {}})
}

/// At boot, Docker 29 sends the container's name while its API is still down.
#[test]
fn name_in_request_selects_the_previous_address() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let made = make(host)?;
    call(host, "NetworkDriver.Join", &join())?;
    let release = json!({"PoolID": made.pool, "Address": made.address});
    call(host, "IpamDriver.ReleaseAddress", &release)?;
    ensure!(endpoints(host)? == 1, "a stray release removed a running daemon's endpoint");
    call(host, "Plugin.Activate", &json!({}))?;
    call(host, "IpamDriver.ReleaseAddress", &release)?;
    // Without Docker's API, the endpoint was named after its ID.
    for (name, is_previous) in [("other", false), (&ENDPOINT[..12], true)] {
        let options = json!({"com.docker.network.endpoint.name": name});
        let request = json!({"PoolID": made.pool, "Address": "", "Options": options});
        let response = call(host, "IpamDriver.RequestAddress", &request)?;
        let address = response["Address"].as_str().and_then(|it| it.split('/').next());
        ensure!((address == Some(&made.address)) == is_previous, "{name}: {response}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn call_sequence_survives_agent_restarts() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let mut clock = Clock::install(&lab)?;
    lab.form_cluster()?;
    let host = lab.host(1);
    let made = make(host)?;
    let restart = |how| -> anyhow::Result<()> {
        host.stop_agent(how)?;
        let socket = host.sh("ls /run/docker/plugins")?;
        ensure!(how == Stop::Killed || socket.is_empty(), "{socket} was not removed on shutdown");
        host.start_agent()
    };
    restart(Stop::Killed)?;
    call(host, "NetworkDriver.Join", &join())?;
    restart(Stop::Killed)?;
    let joined = call(host, "NetworkDriver.Join", &join())?;
    let found = host.weft_json(&format!("resolve {}", &ENDPOINT[..12]))?;
    ensure!(found.to_string().contains(&made.address), "{found}");
    restart(Stop::Gracefully)?;
    ensure!(
        call(host, "NetworkDriver.Join", &join())? == joined,
        "Join returned a different interface after the restart"
    );

    // After a daemon crash, Docker calls only ReleaseAddress for its stale endpoints.
    let release = json!({"PoolID": made.pool, "Address": made.address});
    call(host, "IpamDriver.ReleaseAddress", &release)?;
    ensure!(endpoints(host)? == 0, "ReleaseAddress did not remove the endpoint");
    let again = json!({"PoolID": made.pool, "Address": made.address, "Options": null});
    call(host, "IpamDriver.RequestAddress", &again)?;
    for (method, body) in [
        ("NetworkDriver.Leave", join()),
        ("NetworkDriver.DeleteEndpoint", join()),
        ("IpamDriver.ReleaseAddress", release),
        ("IpamDriver.ReleasePool", json!({"PoolID": made.pool})),
        ("NetworkDriver.DeleteNetwork", json!({"NetworkID": NETWORK})),
    ] {
        call(host, method, &body)?;
        call(host, method, &body)?;
    }
    eventually(TIMEOUT, "the endpoint's interface is removed", || {
        let links = host.sh("ip -o link")?;
        ensure!(!links.contains("wfp"), "{links}");
        Ok(())
    })?;
    // Docker created the cluster network and was its only user, so the network expires.
    clock.advance(crate::networks::RELEASE_GRACE)?;
    eventually(Duration::from_mins(1), "the network is removed", || match networks(host)? {
        0 => Ok(()),
        n => Err(anyhow::anyhow!("{n}")),
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn malformed_requests_are_rejected() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    for method in [
        "NetworkDriver.CreateNetwork",
        "NetworkDriver.DeleteNetwork",
        "NetworkDriver.CreateEndpoint",
        "NetworkDriver.DeleteEndpoint",
        "NetworkDriver.EndpointOperInfo",
        "NetworkDriver.Join",
        "NetworkDriver.Leave",
        "NetworkDriver.ProgramExternalConnectivity",
        "NetworkDriver.RevokeExternalConnectivity",
        "IpamDriver.RequestPool",
        "IpamDriver.ReleasePool",
        "IpamDriver.RequestAddress",
        "IpamDriver.ReleaseAddress",
    ] {
        for body in ["", "{}", "{\"NetworkID\":\"4d4a", "[1]", "null"] {
            refused(host, method, body, &[method])?;
        }
    }
    ensure!(
        plugin_call(host, "NetworkDriver.NoSuchMethod", "{}")?.status == 404,
        "an unknown method should return 404"
    );
    refused(host, "NetworkDriver.AllocateNetwork", "{}", &["--scope swarm"])?;
    for method in ["NetworkDriver.DiscoverNew", "NetworkDriver.DiscoverDelete"] {
        let peer =
            json!({"DiscoveryType": 1, "DiscoveryData": {"Address": "10.99.0.12", "Self": false}});
        call(host, method, &peer)?;
    }
    let gateways = call(host, "NetworkDriver.GwAllocCheck", &json!({"Options": {}}))?;
    ensure!(gateways == json!({"SkipIPv4": false, "SkipIPv6": false}), "{gateways}");

    let network = |data: Value, generic: Value| {
        json!({
            "NetworkID": NETWORK,
            "Options": {"com.docker.network.generic": generic},
            "IPv4Data": [data], "IPv6Data": [],
        })
        .to_string()
    };
    let create = "NetworkDriver.CreateNetwork";
    let foreign =
        json!({"AddressSpace": "LocalDefault", "Gateway": "10.92.0.1/24", "Pool": "10.92.0.0/24"});
    refused(host, create, &network(foreign, json!({})), &["10.92.0.0/24", "--ipam-driver weft"])?;
    let unknown =
        json!({"AddressSpace": "weft", "Gateway": "10.92.0.1/24", "Pool": "10.92.0.0/24"});
    refused(host, create, &network(unknown, json!({})), &["10.92.0.0/24"])?;
    refused(
        host,
        "NetworkDriver.Join",
        &join().to_string(),
        &["4d4a39a0dace", "docker network rm"],
    )?;
    ensure!(networks(host)? == 0, "a rejected request created a network");

    // Docker repeats RequestPool endlessly while it dislikes the result, so the driver sets a
    // limit.
    let any =
        json!({"AddressSpace": "weft", "Pool": "", "SubPool": "", "Options": {}, "V6": false});
    let mut pools = BTreeMap::new();
    for _ in 0..64 {
        let response = call(host, "IpamDriver.RequestPool", &any)?;
        ensure!(
            pools.insert(response["Pool"].to_string(), response["PoolID"].clone()).is_none(),
            "pool {response} was offered twice"
        );
    }
    refused(host, "IpamDriver.RequestPool", &any.to_string(), &["64", "--subnet"])?;
    for pool in pools.values() {
        call(host, "IpamDriver.ReleasePool", &json!({"PoolID": pool}))?;
    }
    call(host, "IpamDriver.RequestPool", &any)?;
    lab.finish();
    Ok(())
}

#[test]
fn mismatched_network_is_rejected() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.60.0.0/24 --gateway 10.60.0.254 --internal")?;
    let host = lab.host(2);
    let create = |subnet: &str, options: Value| -> anyhow::Result<String> {
        let pool = json!({"AddressSpace": "weft", "Pool": subnet, "SubPool": "", "Options": {}, "V6": false});
        let response = call(host, "IpamDriver.RequestPool", &pool)?;
        let data = json!({"AddressSpace": "weft", "Pool": response["Pool"]});
        Ok(json!({"NetworkID": NETWORK, "Options": options, "IPv4Data": [data], "IPv6Data": []})
            .to_string())
    };
    let app = json!({"weft.network": "app"});
    let open = json!({"com.docker.network.generic": app});
    let internal = json!({"com.docker.network.generic": app, "com.docker.network.internal": true});
    let typo = json!({"com.docker.network.generic": {"weft.netwrok": "app"}});
    let method = "NetworkDriver.CreateNetwork";
    refused(
        host,
        method,
        &create("10.61.0.0/24", internal.clone())?,
        &["app", "--subnet 10.60.0.0/24"],
    )?;
    refused(host, method, &create("10.60.0.0/24", open)?, &["app", "--internal"])?;
    refused(host, method, &create("10.60.0.0/24", typo)?, &["weft.netwrok", "weft.network"])?;
    // Without `--subnet`, the driver offers the existing network's subnet.
    let body = create("", internal)?;
    ensure!(body.contains("10.60.0.0/24"), "{body}");
    call(host, method, &serde_json::from_str(&body)?)?;
    lab.finish();
    Ok(())
}

#[test]
fn unresponsive_daemon_does_not_block_join() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let silent = silent_daemon(host)?;
    make(host)?;
    // The daemon never responds, so any response shows that Join stopped waiting for it.
    call(host, "NetworkDriver.Join", &join())?;
    drop(silent);
    lab.finish();
    Ok(())
}

/// Another host may remove an unused network at any time.
#[test]
fn address_request_survives_the_removal_of_its_network() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let Created { pool, address } = make(host)?;
    call(host, "NetworkDriver.Join", &join())?;
    call(host, "Plugin.Activate", &json!({}))?;
    call(host, "IpamDriver.ReleaseAddress", &json!({"PoolID": pool, "Address": address}))?;
    // An address is remembered now, so a request first asks Docker which container is starting.
    let silent = silent_daemon(host)?;
    silent.set_nonblocking(true)?;
    thread::scope(|scope| {
        let request = scope.spawn(|| request_address(host, &pool));
        let _ping = eventually(TIMEOUT, "the request waits for Docker", || {
            let (mut stream, mut start) = (silent.accept()?.0, [0; 16]);
            stream.read_exact(&mut start)?;
            ensure!(String::from_utf8_lossy(&start).contains("/_ping"));
            Ok(stream)
        })?;
        host.weft("network rm app --force")?.ok()?;
        request.join().expect("the request should not panic")
    })?;
    lab.finish();
    Ok(())
}

/// Binds a Docker socket that accepts connections but never responds.
fn silent_daemon(host: &Host) -> anyhow::Result<UnixListener> {
    let namespace = host.namespace()?;
    let process = namespace.ancestors().nth(2).context("unexpected namespace path")?;
    Ok(UnixListener::bind(process.join("root/run/docker.sock"))?)
}

/// Two partitioned hosts each create a network with the same name. The same race can occur between
/// connected hosts.
#[test]
fn concurrent_network_creates_converge() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.partition(&[1], &[2])?;
    let mut pools = Vec::new();
    for host in lab.hosts() {
        pools.push(make_network(host)?);
    }
    lab.heal()?;
    let mut addresses = Vec::new();
    for (host, pool) in lab.hosts().iter().zip(&pools) {
        addresses
            .push(eventually(TIMEOUT, "an address is allocated", || request_address(host, pool))?);
    }
    ensure!(addresses[0] != addresses[1], "{addresses:?}");
    for host in lab.hosts() {
        eventually(TIMEOUT, "only one network remains", || {
            let networks = networks(host)?;
            ensure!(networks == 1, "{networks}");
            Ok(())
        })?;
    }
    lab.finish();
    Ok(())
}

/// Returns the number of networks, excluding the predefined ones.
fn networks(host: &Host) -> anyhow::Result<usize> {
    let networks = host.weft_json("network ls")?;
    Ok(networks.as_array().into_iter().flatten().filter(|one| one["id"].is_string()).count())
}
