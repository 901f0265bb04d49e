//! Rolls a domain policy back to release 0.2.0, which does not know it.

use std::{
    fs,
    net::{SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::ensure;
use weft_testbed::{Lab, Stop, Upstream, eventually, in_network_namespace, release_binary};

use super::install;

const TIMEOUT: Duration = Duration::from_secs(45);
const ALLOW: &str = "policy allow app --from api --to-domain api.example.com";

#[test]
#[ignore = "needs release 0.2.0: run `make test-upgrade`"]
fn older_release_admits_nothing_and_keeps_the_policy() -> anyhow::Result<()> {
    let previous = release_binary("WEFT_0_2_0")?;
    let lab = Lab::builder().hosts(2).build()?;
    let (host, other, outside) = (lab.host(1), lab.host(2), SocketAddr::new(lab.router(), 80));
    let current = fs::read_link(host.dir().join("bin/weft"))?;
    let _upstream = Upstream::start(&lab, move |_| vec![outside.ip()])?;
    let _server =
        in_network_namespace(&lab.underlay_namespace(), || Ok(TcpListener::bind(outside)?))?;
    lab.form_cluster()?;
    lab.create_network("app")?;
    let name = host.weft(ALLOW)?.ok()?;
    host.weft("policy deny app --to-cidr 0.0.0.0/0")?.ok()?;
    let api = host.container("api")?;
    api.attach("app", "")?;
    let expect = |is_open: bool| {
        eventually(TIMEOUT, &format!("egress is open: {is_open}"), || {
            let connect = || Ok(TcpStream::connect_timeout(&outside, Duration::from_millis(500))?);
            ensure!(api.inside(connect).is_ok() == is_open);
            Ok(())
        })
    };
    let restart = |host: &weft_testbed::Host, binary| {
        install(host, binary)?;
        host.stop_agent(Stop::Gracefully)?;
        host.start_agent()
    };
    api.resolve("api.example.com")?;
    expect(true)?;

    restart(host, &previous)?;
    // A new CLI does not hand the old agent a restriction that it would ignore.
    let local =
        "network create db --docker -o com.docker.network.bridge.host_binding_ipv4=127.0.0.1";
    let script = format!("{} {local}", current.display());
    host.exec(&["sh", "-c", &script])?.refused(1, &["finish the upgrade"])?;
    expect(false)?;
    api.resolve("api.example.com")?;
    expect(false)?;
    eventually(TIMEOUT, "the old node is reported", || other.finding("node-outdated", &["h1"]))?;
    let ran = other.weft(ALLOW)?;
    ensure!(ran.code != 0 && ran.stderr.contains("h1"), "{ran}");

    // The old release now writes all copies of the policies.
    restart(other, &previous)?;
    for (host, port) in [(host, 25), (other, 26)] {
        host.weft(&format!("policy deny app --port {port}"))?.ok()?;
    }
    restart(host, &current)?;
    restart(other, &current)?;
    expect(true)?;
    let all = host.weft_json("policy ls")?;
    let kept = all.as_array().into_iter().flatten().find(|policy| policy["name"] == *name);
    let is_whole =
        |it: &serde_json::Value| it["to_domain"][0] == "api.example.com" && it["to_cidr"].is_null();
    ensure!(kept.is_some_and(is_whole), "{all}");
    lab.finish();
    Ok(())
}
