//! The reference's remedies for requests that work on a Docker bridge and fail on weft.

use std::{net::UdpSocket, thread, time::Duration};

use anyhow::ensure;
use weft_testbed::{Docker, Engine as _, Lab, eventually, in_network_namespace};

const TIMEOUT: Duration = Duration::from_mins(1);
const TFTP_HELPER: &str = r#"
    table ip helpers {
        ct helper tftp { type "tftp" protocol udp; }
        chain assign { type filter hook prerouting priority 0; udp dport 69 ct helper set "tftp"; }
    }"#;

#[test]
fn remedies_for_differences_from_a_bridge_work() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(1)?;
    let docker = &dockers[0];
    docker.create_network("app")?;
    for name in ["one", "two"] {
        docker.container(name, "--network app")?;
    }

    check_hosts_helper_applies(&lab, docker)?;
    check_link_local_addresses_on_a_bridge(docker)?;
    lab.finish();
    Ok(())
}

/// With Docker's gateway, the host's conntrack helper admits a TFTP server's reply.
fn check_hosts_helper_applies(lab: &Lab, docker: &Docker) -> anyhow::Result<()> {
    docker.host().sh(&format!("nft -f - <<'END'\n{TFTP_HELPER}\nEND"))?;
    let bind = |port| {
        in_network_namespace(&lab.underlay_namespace(), || Ok(UdpSocket::bind(("0.0.0.0", port))?))
    };
    let request_socket = bind(69)?;
    // A TFTP server sends the file from another port, which only the helper expects.
    let data_socket = bind(0)?;
    request_socket.set_read_timeout(Some(TIMEOUT))?;
    thread::spawn(move || {
        let first_block = b"\0\x03\0\x01firmware";
        while let Ok((_, client)) = request_socket.recv_from(&mut [0; 512]) {
            data_socket.send_to(first_block, client).expect("the client's host is reachable");
        }
    });

    let file = docker.run(&format!("exec one tftp -g -r image -l - {}", lab.router()))?;
    ensure!(file == "firmware", "{file}");
    Ok(())
}

fn check_link_local_addresses_on_a_bridge(docker: &Docker) -> anyhow::Result<()> {
    docker.run("network create side")?;
    docker.run("network connect --link-local-ip 169.254.7.1 side one")?;
    docker.run("network connect --link-local-ip 169.254.7.2 side two")?;

    let client = docker.process("one")?;
    eventually(TIMEOUT, "the link-local address responds", || client.pings("169.254.7.2"))?;
    client.pings(&docker.address("two", "app")?.to_string())
}
