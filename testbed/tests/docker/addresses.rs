//! A Docker container keeps its address.

use anyhow::ensure;
use weft_testbed::{Docker, Engine as _};

#[test]
fn container_keeps_its_address_and_no_other_takes_it() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(1)?;
    let docker = &dockers[0];
    docker.create_network("--subnet 10.40.0.0/24 app")?;
    let address = |name| docker.address(name, "app");
    docker.container("job", "--network app")?;
    docker.container("web", "--network app")?;
    let (job, web) = (address("job")?, address("web")?);

    // A daemon before Docker 29 lists the stopped `job` as a candidate for each request.
    docker.run("stop -t 0 job")?;
    docker.run("restart -t 0 web")?;
    ensure!(address("web")? == web, "a restart changed the address");
    docker.run("rm -f web")?;
    docker.container("web", "--network app")?;
    ensure!(address("web")? == web, "a recreation changed the address");

    docker.container("running", "--network none")?;
    docker.run("network disconnect none running")?;
    docker.run("network connect app running")?;
    ensure!(address("running")? != job, "a running container took the stopped one's address");
    docker.run("start job")?;
    ensure!(address("job")? == job, "a stop changed the address");

    // An updater copies the MAC address, and another container takes the old IP address.
    let mac = docker.sh("web", "cat /sys/class/net/eth0/address")?;
    docker.run("rm -f web")?;
    docker.container("updated", &format!("--network app --mac-address {}", mac.trim()))?;
    docker.container("later", &format!("--network app --ip {web}"))?;
    docker.reaches("later", "updated")?;
    lab.finish();
    Ok(())
}
