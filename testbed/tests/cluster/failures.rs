//! The effect of agent, host and link failures on containers.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Container, DnsReply, Flow, Host, Lab, NetworkView, PingStream, Pinger, Question, Stop,
    eventually, holds_for, pace, poll_every, query, transfer,
};

const TIMEOUT: Duration = Duration::from_mins(1);
const MILLISECOND: Duration = Duration::from_millis(1);

#[test]
fn agent_outage_drops_no_packets() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let one = attached(lab.host(1), "c1", "")?;
    let two = attached(lab.host(2), "c2", "")?;
    let far = address(&two)?;
    one.reaches(&far.to_string(), TIMEOUT)?;
    let idle = [attached(lab.host(1), "idle1", "")?, attached(lab.host(2), "idle2", "")?];
    idle[0].reaches(&address(&idle[1])?.to_string(), TIMEOUT)?;

    let pings = PingStream::start(&one, far, MILLISECOND)?;
    let flow = Flow::start(&one, &two, far, MILLISECOND * 2)?;
    let back = Flow::start(&two, &one, address(&one)?, MILLISECOND * 2)?;
    lab.host(1).stop_agent(Stop::Killed)?;
    let three = attached(lab.host(3), "c3", "")?;
    // The span exceeds the failure detector's timeout. The simulation covers long outages.
    holds_for(Duration::from_secs(4), "c2 reaches c1 while the agent on h1 is down", || {
        two.pings(&address(&one)?.to_string())
    })?;
    // In a long outage, the containers' neighbour entries would expire. A flush drops the packets
    // that wait for an entry, so these containers carry no stream.
    for (from, to) in [(&idle[0], &idle[1]), (&idle[1], &idle[0])] {
        from.sh("ip neigh flush all")?;
        from.pings(&address(to)?.to_string())?;
    }
    lab.host(1).weft("status")?.refused(3, &[])?;

    let restart = Instant::now();
    lab.host(1).start_agent()?;

    one.reaches("c3", TIMEOUT)?;
    let reached = restart.elapsed();

    three.reaches("c1", TIMEOUT)?;
    report("agent restart until a container attached during the outage is reachable", reached);

    let (pings, flow, back) = (pings.stop()?, flow.stop()?, back.stop()?);
    ensure!(pings.sent > 0 && pings.lost() == 0, "{pings:?}");
    for flow in [flow, back] {
        ensure!(flow.sent_blocks == flow.received_blocks, "{flow:?}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn agent_restart_leaves_kernel_state_unchanged() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let app = lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    let one = attached(lab.host(1), "c1", "")?;
    let two = attached(lab.host(2), "c2", "")?;
    one.reaches("c2", TIMEOUT)?;

    let host = lab.host(1);
    // The kernel announces each bridge port again when its forward delay ends, even without STP.
    // Wait for that, or it could be taken for a change by the agent.
    eventually(TIMEOUT, "the forward delay of the bridge's ports has ended", || {
        let ports = app.sh(host, "ip -d link show")?;
        let mut timers = ports.split("forward_delay_timer").skip(1);
        ensure!(timers.all(|timer| timer.trim_start().starts_with("0.00")), "{ports}");
        Ok(())
    })?;

    let links = app.sh(host, "ip -o link show")?;
    // Include the handles, which change if a table is reloaded. Every agent reloads the table that
    // holds DNS queries, which is atomic and has no state.
    let rules = "nft -a list ruleset | sed -e 's/counter packets [0-9]* bytes [0-9]*//' \
                 -e '/^table inet weft_dns_pause/,/^}/d'";
    let rules_before = app.sh(host, rules)? + &host.sh(rules)?;
    for how in [Stop::Killed, Stop::Gracefully] {
        let events = host.dir().join("events");
        let watch = format!(
            "ip netns exec {} ip monitor link address route neigh >{} 2>&1 & echo $!",
            app.namespace(),
            events.display()
        );
        let watcher = host.sh(&watch)?;
        host.stop_agent(how)?;
        host.start_agent()?;
        lab.wait_all_alive(TIMEOUT)?;
        one.reaches("c2", TIMEOUT)?;
        two.reaches("c1", TIMEOUT)?;
        host.sh(&format!("kill {watcher}"))?;
        let rewritten = std::fs::read_to_string(&events)?;
        // Ignore dynamic neighbour entries, whose state changes with traffic.
        let ours: Vec<_> = rewritten
            .lines()
            .filter(|line| line.contains("PERMANENT") || !line.contains("lladdr"))
            .filter(|line| {
                !["REACHABLE", "STALE", "DELAY", "PROBE"].iter().any(|s| line.contains(s))
            })
            .collect();
        ensure!(ours.is_empty(), "{how:?}: the agent changed {ours:#?}");
        ensure!(app.sh(host, "ip -o link show")? == links, "{how:?}: links changed");
        let rules_after = app.sh(host, rules)? + &host.sh(rules)?;
        ensure!(rules_after == rules_before, "{how:?}: {rules_before}\nbecame\n{rules_after}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn unreachable_host_names_expire_and_return() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let one = attached(lab.host(1), "c1", "")?;
    let two = attached(lab.host(2), "c2", "")?;
    let three = attached(lab.host(3), "c3", "--ip 10.40.0.77")?;
    // One address from each third of the subnet. Each of the three hosts owns one third.
    let thirds = ["10.40.0.40", "10.40.0.120", "10.40.0.200"];
    let mut moving = Vec::new();
    for ip in thirds {
        moving.push(attached(lab.host(1), &format!("old-{}", &ip[8..]), &format!("--ip {ip}"))?);
    }
    for from in [&one, &two] {
        from.reaches("c3", TIMEOUT)?;
    }
    for ip in thirds {
        three.reaches(ip, TIMEOUT)?;
    }

    lab.cut(3)?;
    let lost = Instant::now();
    for from in [&one, &two] {
        resolves_to(from, "c3", &[], TIMEOUT)?;
    }
    let vanished = lost.elapsed();
    report("link down until both other hosts drop the name", vanished);

    // An address that is in use on the unreachable host is not allocated again.
    let thief = lab.host(1).container("thief")?;
    thief.try_attach("app", "--ip 10.40.0.77")?.refused(1, &["10.40.0.77", "h3"])?;
    // An address can move only if the owner of its block is reachable.
    let mut moved = Vec::new();
    for (old, ip) in moving.iter().zip(thirds) {
        old.detach("app")?;
        let new = lab.host(2).container(&format!("new-{}", &ip[8..]))?;
        let ran = new.try_attach("app", &format!("--ip {ip}"))?;
        match ran.code {
            0 => moved.push((new, ip)),
            _ => ran.refused(1, &["h3"]).map(drop)?,
        }
    }
    ensure!(
        moved.len() == 2,
        "expected the two addresses with a reachable owner to move: {moved:?}"
    );
    for (new, ip) in &moved {
        resolves_to(&one, new.name(), &[ip], TIMEOUT)?;
    }

    lab.mend(3)?;
    let healed = Instant::now();
    for from in [&one, &two] {
        resolves_to(from, "c3", &["10.40.0.77"], TIMEOUT)?;
    }
    let returned = healed.elapsed();
    for (new, ip) in &moved {
        resolves_to(&three, new.name(), &[ip], TIMEOUT)?;
    }
    let seen = healed.elapsed();
    report("link up until both other hosts resolve the name", returned);
    report("link up until the returning host resolves a moved address", seen);

    for (new, ip) in &moved {
        transfer(&three, new, ip.parse()?, 100_000)
            .context("traffic did not reach the address's new host")?;
    }
    one.reaches("c3", TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn restarting_agent_never_denies_existing_names() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let one = attached(lab.host(1), "c1", "")?;
    let two = attached(lab.host(2), "c2", "--service web --ip 10.40.0.77")?;
    lab.host(2).weft("service create web --network app --port 80 --vip 10.40.0.200")?.ok()?;
    let known = [("c2", "10.40.0.77"), ("tasks.web", "10.40.0.77"), ("web.app", "10.40.0.200")];
    for (name, ip) in known {
        resolves_to(&one, name, &[ip], TIMEOUT)?;
    }
    // The peer cache lags behind gossip, by seconds on a slow disk. The service is h2's last change.
    eventually(TIMEOUT, "h1 has cached the service", || {
        lab.host(1).sh("grep -qw vips /var/lib/weft/peer-cache/*.json")
    })?;
    let socket = resolver_of(&one)?;
    let ask = |name: &str| query(&socket, name, Question::A, Duration::from_millis(200));

    // Resolver libraries retry after a timeout, so a missing response is acceptable during a
    // restart.
    let host = lab.host(1);
    for _ in 0..2 {
        // A used socket could still hold a late denial from the previous agent.
        let second = resolver_of(&one)?;
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| {
                host.stop_agent(Stop::Killed)?;
                host.start_agent()?;
                // The agent denies an unknown name once it has synced.
                is_denied(&second, "new.weft.internal")
            });
            loop {
                let is_last = restart.is_finished();
                for (name, ip) in known {
                    let reply = if is_last { Some(lookup(&one, name)?) } else { ask(name).ok() };
                    ensure!(reply.as_ref().is_none_or(|it| has_only(it, ip)), "{name}: {reply:?}");
                }
                if is_last {
                    return restart.join().expect("the restart should not panic");
                }
                pace(MILLISECOND);
            }
        })?;
    }

    // An agent that starts without reachable peers serves its saved records until they expire.
    host.stop_agent(Stop::Killed)?;
    lab.cut(1)?;
    let started = Instant::now();
    host.start_agent()?;
    resolves_to(&one, "c2", &["10.40.0.77"], TIMEOUT)?;
    loop {
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting until the saved records expire");
        // For unknown names, the agent delays its response until it has synced or the client is
        // about to time out. It must not return NXDOMAIN yet.
        let unknown = ["new.app", "new.weft.internal"].map(|name| (name, ask(name).ok()));
        let replies = known.map(|(name, ip)| (lookup(&one, name), ip));
        // If c2 still resolves, the records had not expired during the queries above.
        if lookup(&one, "c2")?.addresses.is_empty() {
            break;
        }
        for (reply, ip) in replies {
            ensure!(reply.as_ref().is_ok_and(|it| has_only(it, ip)), "expected {ip}: {reply:?}");
        }
        for (name, reply) in unknown {
            ensure!(reply.as_ref().is_none_or(|it| it.rcode == 2), "{name}: {reply:?}");
        }
    }
    // A slow machine can only lengthen this span.
    ensure!(started.elapsed() > Duration::from_secs(5), "the saved records expired early");
    is_denied(&resolver_of(&one)?, "new.weft.internal")?;
    report("isolated start until remote names expire", started.elapsed());
    lab.mend(1)?;
    for (name, ip) in known {
        resolves_to(&one, name, &[ip], TIMEOUT)?;
    }
    two.reaches("c1", TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn power_failure_removes_stale_endpoints() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let one = attached(lab.host(1), "c1", "")?;
    let lost = attached(lab.host(3), "c3", "")?;
    one.reaches("c3", TIMEOUT)?;

    lab.host(3).power_off()?;
    resolves_to(&one, "c3", &[], TIMEOUT)?;
    drop(lost);
    lab.power_on(3)?;
    lab.host(3).start_agent()?;
    lab.wait_all_alive(TIMEOUT)?;
    // The power failure killed c3, so its name must not return with the host.
    eventually(TIMEOUT, "endpoint c3 is removed", || {
        let app = NetworkView::read(lab.host(1), "app")?;
        ensure!(app.endpoints == ["c1"], "{app:?}");
        Ok(())
    })?;
    let again = attached(lab.host(3), "c3", "")?;
    one.reaches("c3", TIMEOUT)?;
    again.reaches("c1", TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn moved_address_replaces_stale_neighbour_entries() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let mut clients = Vec::new();
    for (host, name) in lab.hosts().iter().zip(["a1", "a2", "a3"]) {
        let client = attached(host, name, "")?;
        // An entry then never expires, so only weft's announcement can correct it.
        client.inside(|| {
            let file = "/proc/sys/net/ipv4/neigh/eth0/delay_first_probe_time";
            Ok(std::fs::write(file, "3600")?)
        })?;
        clients.push(client);
    }
    let target: IpAddr = "10.40.0.99".parse()?;
    let mut slowest = Duration::ZERO;
    for turn in 0..6_u8 {
        let host = lab.host(turn % 3 + 1);
        let container = host.container(&format!("t{turn}"))?;
        container.attach("app", "--ip 10.40.0.99")?;
        let start = Instant::now();
        for client in &clients {
            let pinger = Pinger::open(client, target)?;
            let what = format!("{} reaches {target} on {}", client.name(), host.name());
            let mut sequence = 0;
            eventually(TIMEOUT, &what, || {
                sequence += 1;
                let answer = pinger.echo(sequence, Duration::from_millis(20));
                answer.map_err(|error| error.to_string())?.ok_or_else(|| "no reply".to_owned())
            })?;
        }
        slowest = slowest.max(start.elapsed());
        transfer(&clients[0], &container, target, 10_000)
            .context("traffic did not reach the address's new host")?;
        container.detach("app")?;
    }
    report("attach until reachable from all three hosts, slowest of 6", slowest);

    lab.finish();
    Ok(())
}

#[test]
fn address_exhaustion_error_names_cause_and_fix() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/26")?;
    let other = attached(lab.host(1), "other", "")?;

    // During the partition, h2 can allocate all addresses of its own blocks but none of h1's.
    lab.partition(&[1], &[2])?;
    let (attached, refusal) = fill(lab.host(2), "lost")?;
    ensure!(!attached.is_empty(), "the partitioned host could not allocate any address: {refusal}");
    for word in ["app", "h1", "unreachable", "leased", "release"] {
        ensure!(refusal.contains(word), "the error does not contain {word:?}: {refusal}");
    }

    // After the partition heals, allocation continues until the subnet is exhausted.
    lab.heal()?;
    lab.wait_all_alive(TIMEOUT)?;
    let (more, refusal) = fill(lab.host(2), "healed")?;
    for word in ["app", "10.40.0.0/26", "h1", "release", "larger subnet"] {
        ensure!(refusal.contains(word), "the error does not contain {word:?}: {refusal}");
    }
    let all = attached.iter().chain(&more).chain([&other]);
    let addresses: BTreeSet<_> = all.map(address).collect::<Result<_, _>>()?;
    ensure!(addresses.len() == attached.len() + more.len() + 1, "{addresses:?}");
    lab.finish();
    Ok(())
}

#[test]
fn packet_loss_keeps_nodes_alive() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let one = attached(lab.host(1), "c1", "")?;
    for index in 1..=3 {
        lab.lose(index, 10)?;
    }
    // The span is twice the failure detector's timeout. The simulation covers long periods of loss.
    holds_for(Duration::from_secs(5), "all nodes are alive at 10 % packet loss", || {
        for index in 1..=3 {
            let states = lab.node_states(index)?;
            ensure!(states.len() == 3, "h{index} sees {states:?}");
            ensure!(states.values().all(|state| state == "alive"), "h{index} sees {states:?}");
        }
        Ok(())
    })?;
    // New records still replicate despite the loss.
    let two = attached(lab.host(2), "c2", "")?;
    resolves_to(&one, "c2", &[&address(&two)?.to_string()], TIMEOUT)?;
    lab.finish();
    Ok(())
}

/// Attaches containers to `app` until an attach fails. Returns the containers and the error text.
fn fill(host: &std::sync::Arc<Host>, name: &str) -> anyhow::Result<(Vec<Container>, String)> {
    let mut containers = Vec::new();
    for number in 0..64 {
        let container = host.container(&format!("{name}-{number}"))?;
        let ran = container.try_attach("app", "")?;
        if ran.code != 0 {
            return Ok((containers, ran.refused(1, &[])?));
        }
        container.note(ran)?;
        containers.push(container);
    }
    anyhow::bail!("{} attached 64 containers in a subnet of 64 addresses", host.name())
}

fn attached(host: &std::sync::Arc<Host>, name: &str, options: &str) -> anyhow::Result<Container> {
    let container = host.container(name)?;
    container.attach("app", options)?;
    Ok(container)
}

fn address(container: &Container) -> anyhow::Result<IpAddr> {
    Ok(container.on("app")?.ip4.context("no IPv4 address")?.into())
}

/// Sends one query, which must be answered, to the gateway's DNS server.
fn lookup(from: &Container, name: &str) -> anyhow::Result<DnsReply> {
    query(&resolver_of(from)?, name, Question::A, TIMEOUT)
}

fn has_only(reply: &DnsReply, ip: &str) -> bool {
    reply.rcode == 0 && reply.addresses.iter().map(IpAddr::to_string).eq([ip])
}

/// Waits until the gateway's DNS server returns NXDOMAIN for `name`.
fn is_denied(socket: &UdpSocket, name: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{name} returns NXDOMAIN"), || {
        let reply = query(socket, name, Question::A, Duration::from_secs(1))?;
        ensure!(reply.rcode == 3, "{reply:?}");
        Ok(())
    })
}

/// Returns a socket connected to the DNS server on the container's gateway.
fn resolver_of(from: &Container) -> anyhow::Result<UdpSocket> {
    let gateway = *from.on("app")?.gateways.first().context("no gateway")?;
    from.inside(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect(SocketAddr::new(gateway, 53))?;
        Ok(socket)
    })
}

/// Queries the gateway's DNS server until `name` resolves to `addresses`, which may be empty. It
/// does not back off, because the tests report how long it took.
fn resolves_to(
    from: &Container,
    name: &str,
    addresses: &[&str],
    deadline: Duration,
) -> anyhow::Result<()> {
    let socket = resolver_of(from)?;
    let wanted: Vec<IpAddr> =
        addresses.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    let what = format!("{} resolves {name} to {addresses:?}", from.name());
    poll_every(5 * MILLISECOND, deadline, &what, || {
        let reply = query(&socket, name, Question::A, Duration::from_millis(200))?;
        ensure!(reply.addresses == wanted && (reply.rcode == 0 || wanted.is_empty()), "{reply:?}");
        Ok(())
    })
}

#[expect(clippy::print_stdout, reason = "prints a measurement for --nocapture")]
fn report(what: &str, took: Duration) {
    println!("FIGURE {what}: {:.3} s", took.as_secs_f64());
}
