//! Policies that select Docker containers by label, and the findings about such containers.

use std::{
    collections::BTreeSet,
    io::Read as _,
    net::{IpAddr, TcpListener, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Container, Docker, DockerApi, Engine as _, Host, IMAGE, Lab, Stop, eventually, holds_for,
};

const TIMEOUT: Duration = Duration::from_mins(1);

/// A container that records the names that clients send to it, over TCP and in DNS queries.
struct Server {
    container: Container,
    ip: IpAddr,
    tcp: TcpListener,
    udp: UdpSocket,
}

impl Server {
    fn start(lab: &Lab, host: u8) -> anyhow::Result<Self> {
        let container = lab.host(host).container(&format!("server{host}"))?;
        let ip = container.attach("app", "--label role=server")?.ips().next().context("no IP")?;
        let (tcp, udp) =
            container.inside(|| Ok((TcpListener::bind((ip, 80))?, UdpSocket::bind((ip, 53))?)))?;
        tcp.set_nonblocking(true)?;
        udp.set_nonblocking(true)?;
        Ok(Self { container, ip, tcp, udp })
    }

    /// Returns a script that at once sends one UDP datagram and opens two TCP connections, by
    /// address and by name. The lookup has its own timeout, because it can wait 10 s for aliases.
    fn contact(&self, from: &str) -> String {
        let (ip, name) = (self.ip, self.container.name());
        format!(
            "nslookup -type=a -retry=1 -timeout=2 udp-{from}. {ip} &
             echo tcp-{from} | timeout 5 nc {ip} 80 &
             (found=$(RES_OPTIONS=timeout:15 getent ahostsv4 {name})
              echo dns-{from} | timeout 5 nc ${{found%% *}} 80) & wait"
        )
    }

    /// Returns the names received since the last call.
    fn received(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        while let Ok((mut stream, _)) = self.tcp.accept() {
            let mut text = String::new();
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.read_to_string(&mut text)?;
            names.insert(text.trim().to_owned());
        }
        let mut query = [0; 512];
        while self.udp.recv(&mut query).is_ok() {
            // The first label follows the 12-byte header and its own length.
            names.insert(String::from_utf8(query[13..][..usize::from(query[12])].to_vec())?);
        }
        Ok(names)
    }

    /// Checks that exactly the containers in `allowed` got through, in all three ways.
    fn expect(&self, allowed: &[String]) -> anyhow::Result<()> {
        let ways = |name| ["udp", "tcp", "dns"].map(|way| format!("{way}-{name}"));
        let expected: BTreeSet<String> = allowed.iter().flat_map(ways).collect();
        let received = self.received()?;
        ensure!(received == expected, "received {received:?}, expected {expected:?}");
        Ok(())
    }
}

/// Starts two hosts, with Docker on the second, and creates the network `app`.
fn cluster(options: &str) -> anyhow::Result<(Lab, Docker)> {
    let lab = Lab::cluster(2)?;
    let docker = Docker::start(&lab, 2)?;
    lab.host(2).weft(&format!("docker network create app {options}"))?.ok()?;
    eventually(TIMEOUT, "h1 has the network", || lab.host(1).weft("network inspect app")?.ok())?;
    Ok((lab, docker))
}

/// Waits until the kernel of `host` has `count` policies.
fn wait_for_policies(host: &Host, count: usize) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{} has {count} policies", host.name()), || {
        let listed = host.weft_json("policy ls app")?;
        ensure!(listed.as_array().map(Vec::len) == Some(count), "{listed}");
        Ok(())
    })?;
    // Each listing starts a kernel pass, and the next listing waits for that pass.
    (0..2).try_for_each(|_| host.weft("policy ls app")?.ok().map(drop))
}

fn wait_for_no_finding(host: &Host, id: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("the {id} finding clears"), || {
        let findings = host.findings(id)?;
        ensure!(findings.is_empty(), "{findings:?}");
        Ok(())
    })
}

/// `WEFT_TEST_CONTAINERS` sets the number of denied containers, and of allowed ones.
#[test]
fn policy_applies_to_the_first_packet() -> anyhow::Result<()> {
    let count: usize = std::env::var("WEFT_TEST_CONTAINERS").map_or(Ok(4), |text| text.parse())?;
    let (lab, docker) = cluster("-o weft.gateway=true")?;
    let servers = [Server::start(&lab, 1)?, Server::start(&lab, 2)?];
    lab.host(1).weft("policy deny app --from role=guest --to role=server --force")?.ok()?;
    lab.hosts().iter().try_for_each(|host| wait_for_policies(host, 1))?;
    let run = |name: &str, role: &str, script: &str| {
        let options = ["--name", name, "--label", &format!("role={role}"), "--network", "app"];
        docker.run_args(&[&["run"], &options[..], &[IMAGE, "sh", "-c", script]].concat())
    };
    // Each round starts a denied and an allowed container for the remote and for the local server.
    for round in 0..count.div_ceil(2) {
        std::thread::scope(|scope| {
            let mut runs = Vec::new();
            for (n, server) in servers.iter().enumerate() {
                for role in ["guest", "staff"] {
                    let name = format!("{role}{n}-{round}");
                    let script = server.contact(&name);
                    runs.push(scope.spawn(move || run(&name, role, &script)));
                }
            }
            runs.into_iter().try_for_each(|run| run.join().expect("no panic").map(drop))
        })?;
        for (n, server) in servers.iter().enumerate() {
            server.expect(&[format!("staff{n}-{round}")])?;
        }
    }

    // The same holds for a container that starts again, after an agent restart.
    lab.host(2).stop_agent(Stop::Killed)?;
    lab.host(2).start_agent()?;
    eventually(TIMEOUT, "the agent has the policy", || {
        ensure!(lab.host(2).weft_json("policy ls app")?[0].is_object());
        servers[1].container.reaches("server1", TIMEOUT)
    })?;
    docker.run("start guest0-0 staff0-0")?;
    docker.run("wait guest0-0 staff0-0")?;
    servers[0].expect(&["staff0-0".into()])?;

    // And for a running container that is already sending when it is connected.
    let flood =
        format!("while :; do echo late | timeout 1 nc {} 80 & sleep 0.02; done", servers[1].ip);
    let options = ["run", "-d", "--name", "late", "--label", "role=guest", "--network", "none"];
    docker.run_args(&[&options[..], &[IMAGE, "sh", "-c", &flood]].concat())?;
    docker.run("network disconnect none late")?;
    docker.run("network connect app late")?;
    docker.sh("late", &servers[1].contact("late"))?;
    servers[1].expect(&[])?;
    lab.finish();
    Ok(())
}

#[test]
fn unknown_identity_is_denied_until_docker_responds() -> anyhow::Result<()> {
    let (lab, docker) = cluster("-o weft.gateway=true")?;
    let (host, server) = (lab.host(2), Server::start(&lab, 1)?);
    host.weft("policy deny app --from role=guest --force")?.ok()?;
    host.weft("policy deny app --to role=db --force")?.ok()?;
    wait_for_policies(lab.host(1), 2)?;
    host.stop_agent(Stop::Killed)?;
    host.configure("docker_socket = \"/run/docker-link.sock\"")?;
    host.start_agent()?;
    docker.container("staff", "--network app --label role=staff")?;
    let ip = docker.address("staff", "app")?.to_string();
    docker.sh("staff", &server.contact("staff"))?;
    server.expect(&[])?;
    ensure!(server.container.ping(&ip).is_err(), "the unknown destination is unprotected");
    eventually(TIMEOUT, "the unknown identity is reported", || {
        host.finding("identity-unknown", &["Docker", "deny-"])
    })?;

    host.sh("ln -s /run/docker.sock /run/docker-link.sock")?;
    wait_for_no_finding(host, "identity-unknown")?;
    server.container.reaches("staff", TIMEOUT)?;
    docker.sh("staff", &server.contact("staff"))?;
    server.expect(&["staff".into()])?;
    lab.finish();
    Ok(())
}

#[test]
fn later_policy_selects_oversized_labels() -> anyhow::Result<()> {
    let (lab, docker) = cluster("")?;
    let server = Server::start(&lab, 1)?;
    let role = format!("role={}", "x".repeat(100));
    let many: String = (0..600).map(|n| format!(" --label build.step.{n}=done")).collect();
    docker.container("db", &format!("--network app --label {role} {many}"))?;
    docker.container("web", &format!("--network app --label weft.weight=heavy {many}"))?;
    server.container.reaches("db", TIMEOUT)?;

    lab.host(1).weft(&format!("policy deny app --to {role}"))?.ok()?;
    eventually(TIMEOUT, "the policy protects only db", || {
        ensure!(server.container.ping("db").is_err());
        server.container.ping("web")
    })?;
    ensure!(server.container.ping("db").is_err());
    lab.host(2).finding("label-invalid", &["web", "weft.weight", "heavy"])?;
    lab.finish();
    Ok(())
}

#[test]
fn other_egress_paths_are_reported() -> anyhow::Result<()> {
    let (lab, docker) = cluster("-o weft.gateway=True")?;
    let host = lab.host(2);
    let refused = host.weft("docker network create closed --internal -o weft.gateway=true")?;
    ensure!(refused.code != 0 && refused.stderr.contains("--internal"), "{refused}");
    host.weft("docker network create plain")?.ok()?;
    host.weft("network create side")?.ok()?;
    let deny = |options: &str| {
        host.weft(&format!("policy deny {options} --from role=job --to-cidr 192.0.2.0/24"))
    };
    docker.container("closed", "--network app --label role=job")?;
    docker.container("other", "--network plain")?;
    deny("plain")?.refused(1, &["matches no container", "--force"])?;
    deny("plain --force")?.ok()?;
    docker.container("bridged", "--network plain --label role=job")?;

    let both = host.container("both")?;
    both.attach("app", "--label role=job")?;
    both.attach("side", "--label role=job")?;
    let error = deny("side")?.refused(1, &["container both", "restrict app first"])?;
    host.sh(error.split('`').nth(1).context("the error has no command")?)?;
    deny("side --dry-run")?.ok()?;
    deny("app")?.ok()?;
    eventually(TIMEOUT, "both bypasses are reported", || {
        host.finding(
            "egress-bypass",
            &["container bridged", "eth1", "network update plain --docker"],
        )?;
        host.finding("egress-bypass", &["container both", "(network side)"])
    })?;
    let findings = host.findings("egress-bypass")?;
    ensure!(findings.len() == 2, "{findings:?}");

    // A stored policy still applies from a file, but a new one that has no effect is refused.
    host.sh("weft export | weft apply -f - --adopt")?;
    let outside = lab.router().to_string();
    let deny_other = format!("policy deny plain --from other --to-cidr {outside}");
    let switch = "network update plain --docker";
    host.weft(&deny_other)?.refused(1, &[&format!("`weft {switch}` and restart")])?;
    let suggested = host.weft("policy suggest plain")?.ok()?;
    ensure!(suggested.contains("# to-cidr = [\"0.0.0.0/0\""), "{suggested}");
    host.sh("weft policy suggest plain | weft apply -f - --dry-run")?;

    deny("side")?.ok()?;
    host.weft(switch)?.ok()?;
    docker.run("restart -t 0 bridged other")?;
    docker.reaches("other", &outside)?;
    host.weft(&deny_other)?.ok()?;
    eventually(TIMEOUT, "the deny holds", || {
        ensure!(docker.ping("other", &outside).is_err());
        Ok(())
    })?;
    wait_for_no_finding(host, "egress-bypass")?;

    // Docker gives the default route to the network whose name sorts first.
    docker.run("network create a-bridge")?;
    docker.container("mixed", "--network a-bridge")?;
    docker.run("network connect app mixed")?;
    let deny_mixed = format!("policy deny app --from mixed --to-cidr {outside}");
    eventually(TIMEOUT, "the bridge is known", || {
        host.weft(&format!("{deny_mixed} --dry-run"))?.refused(1, &["Docker network a-bridge"])
    })?;
    docker.run("network disconnect a-bridge mixed")?;
    eventually(TIMEOUT, "the deny is accepted", || host.weft(&deny_mixed)?.ok())?;
    eventually(TIMEOUT, "the deny holds for mixed", || {
        docker.ping("mixed", &outside).err().context("the ping succeeds")
    })?;

    // The interface of an internal network is no bypass, nor does it become one when it goes.
    host.weft("network create inner --internal")?.ok()?;
    let stays_clean = || {
        holds_for(Duration::from_millis(1500), "no bypass is reported", || {
            let findings = host.findings("egress-bypass")?;
            ensure!(findings.is_empty(), "{findings:?}");
            Ok(())
        })
    };
    both.attach("inner", "")?;
    stays_clean()?;
    host.weft("detach both --network inner")?.ok()?;
    stays_clean()?;
    lab.finish();
    Ok(())
}

#[test]
fn labels_of_a_shared_namespace_fail_closed() -> anyhow::Result<()> {
    let (lab, docker) = cluster("--docker-api traefik.")?;
    let (host, server) = (lab.host(2), Server::start(&lab, 1)?);
    let reaches = |is_expected: bool| {
        eventually(TIMEOUT, &format!("reaching the server is {is_expected}"), || {
            ensure!(docker.ping("vpn", &server.ip.to_string()).is_ok() == is_expected);
            Ok(())
        })
    };
    lab.host(1).weft("policy deny app --from role=guest --to role=server --force")?.ok()?;
    docker.container("vpn", "--network app --network-alias *.vpn")?;
    reaches(true)?;
    docker.container("app", "--network container:vpn --label role=guest --label traefik.a=b")?;
    reaches(false)?;
    let member = eventually(TIMEOUT, "the API lists the member", || {
        DockerApi::of(lab.host(1), "app")?.get("/containers/app/json")
    })?;
    let address = &member["NetworkSettings"]["Networks"]["app"]["IPAddress"];
    ensure!(member["Config"]["Labels"]["traefik.a"] == "b", "{member}");
    ensure!(*address == docker.address("vpn", "app")?.to_string(), "{member}");
    host.stop_agent(Stop::Killed)?;
    host.start_agent()?;
    eventually(TIMEOUT, "the alias is reported", || host.finding("option-ignored", &["*.vpn"]))?;
    ensure!(docker.ping("vpn", &server.ip.to_string()).is_err(), "a restart lifts the policy");
    docker.run("rm -f app")?;
    reaches(true)?;

    docker.run("network disconnect app vpn")?;
    docker.run("network connect --alias www.vpn app vpn")?;
    wait_for_no_finding(host, "option-ignored")?;

    // A member's labels admit nothing, because the whole namespace would benefit.
    lab.host(1).weft("policy allow app --from role=staff --to role=server")?.ok()?;
    lab.host(1).weft("policy deny app --to role=server")?.ok()?;
    docker.container("app", "--network container:vpn --label role=staff")?;
    eventually(TIMEOUT, "the policy is reported", || {
        host.finding("identity-unknown", &["allow-", "vpn"])
    })?;
    reaches(false)?;
    docker.run("rm -f app vpn")?;
    docker.container("vpn", "--network app --label role=staff")?;
    docker.container("app", "--network container:vpn --label role=staff")?;
    reaches(true)?;
    wait_for_no_finding(host, "identity-unknown")?;
    lab.finish();
    Ok(())
}
