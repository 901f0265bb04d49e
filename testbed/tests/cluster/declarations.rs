//! Networks, services and policies are deleted only by a command that reports it.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Host, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

fn declare(host: &Host, network: &str) -> anyhow::Result<()> {
    host.weft(&format!("network create {network}"))?.ok()?;
    host.weft(&format!("service create db --network {network} -p 5432:5432"))?.ok()?;
    host.weft(&format!("policy deny {network} --to db"))?.ok()?;
    Ok(())
}

fn has_declarations(host: &Host, network: &str) -> anyhow::Result<()> {
    let service = host.weft_json(&format!("service ls --network {network}"))?;
    ensure!(service[0]["vips"][0].is_string(), "no service with a VIP: {service}");
    ensure!(service[0]["published"][0]["port"] == 5432, "no published port: {service}");
    let policies = host.weft_json(&format!("policy ls {network}"))?;
    ensure!(policies[0]["action"] == "deny", "no policy: {policies}");
    Ok(())
}

#[test]
fn declarations_outlive_their_host() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    declare(lab.host(2), "shop")?;
    let survivor = lab.host(1);
    eventually(TIMEOUT, "h1 has the declarations", || has_declarations(survivor, "shop"))?;
    // h1 lists the records of h2 before it has written its own copies. The policy is the last one.
    eventually(TIMEOUT, "h1 has stored the declarations", || {
        survivor.sh("grep -qw policies /var/lib/weft/state.json")
    })?;
    lab.host(2).power_off()?;
    survivor.weft("node rm h2")?.ok()?;
    survivor.stop_agent(Stop::Killed)?;
    survivor.start_agent()?;
    eventually(TIMEOUT, "h1 still has the declarations", || has_declarations(survivor, "shop"))?;
    lab.finish();
    Ok(())
}

#[test]
fn network_removal_lists_declarations_and_asks_on_terminal() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let on_terminal = |answer, args| host.weft_on_terminal(&format!("network rm {args}"), answer);
    let is_listed = |text: &str| {
        text.contains("service db (published on 5432/tcp)") && text.contains("policy deny-")
    };
    declare(host, "shop")?;
    let declined = on_terminal("n", "shop")?;
    ensure!(declined.code == 1 && is_listed(&declined.stdout), "{declined}");
    has_declarations(host, "shop")?;
    on_terminal("y", "shop")?.ok()?;

    declare(host, "shop")?;
    ensure!(is_listed(&on_terminal("n", "--force shop")?.ok()?));

    declare(host, "shop")?;
    let scripted = host.exec(&["sh", "-c", "weft network rm shop </dev/null"])?;
    ensure!(is_listed(&scripted.stderr), "{scripted}");
    ensure!(scripted.ok()? == "shop");
    lab.finish();
    Ok(())
}
