//! New connections to a host during short and long outages, in real time.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;
use weft_test_support::server::Server;
use weft_testbed::{Container, Lab, Stop, eventually, holds_for, pace};

const TIMEOUT: Duration = Duration::from_secs(90);
const SHORT_OUTAGE: Duration = Duration::from_secs(20);

#[test]
#[ignore = "waits for minutes: run `make test-applications`"]
fn only_a_long_outage_refuses_connections() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    lab.host(2).configure("fast_path = false")?;
    lab.form_cluster()?;
    lab.create_network("plain --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    lab.create_network("secret --encrypted --subnet 10.41.0.0/24 --subnet fd00:41::/64")?;
    let server = lab.host(3).container("server")?;
    let listener = server.inside(|| Ok(TcpListener::bind("[::]:80")?))?;
    let containers = [lab.host(1).container("fast")?, lab.host(2).container("slow")?];
    let mut clients = Clients(Vec::new());
    for network in ["plain", "secret"] {
        let attachment = server.attach(network, "")?;
        for client in &containers {
            client.attach(network, "")?;
            clients.0.extend(attachment.ips().map(|ip| (client, SocketAddr::new(ip, 80))));
        }
    }
    let mut open = Vec::new();
    for &(client, to) in &clients.0 {
        client.reaches(&to.ip().to_string(), TIMEOUT)?;
        open.push((client.inside(|| Ok(TcpStream::connect(to)?))?, listener.accept()?.0));
    }
    Server::tcp_close(listener).detach();
    let succeed = || clients.get(Ok(()), || Ok(()));
    let are_refused = || clients.get(Err(ErrorKind::HostUnreachable), || Ok(()));

    lab.partition(&[1, 2], &[3])?;
    clients.get(Ok(()), || {
        pace(SHORT_OUTAGE);
        lab.heal()
    })?;
    lab.host(3).stop_agent(Stop::Killed)?;
    clients.get(Ok(()), || {
        pace(SHORT_OUTAGE);
        lab.host(3).start_agent()
    })?;

    let start = Instant::now();
    lab.partition(&[1, 2], &[3])?;
    are_refused()?;
    ensure!(start.elapsed() > Duration::from_secs(30), "refused after {:?}", start.elapsed());
    holds_for(SHORT_OUTAGE, "the agents renew the refusal", || {
        let start = Instant::now();
        are_refused()?;
        ensure!(start.elapsed() < Duration::from_secs(5), "refused after {:?}", start.elapsed());
        Ok(())
    })?;

    // The kernel must lift the refusal on h1, and the agent on h2.
    lab.host(1).stop_agent(Stop::Killed)?;
    lab.heal()?;
    let plain = Clients(clients.0[..4].to_vec());
    eventually(TIMEOUT, "the plain network works", || plain.get(Ok(()), || Ok(())))?;
    lab.host(1).start_agent()?;
    eventually(TIMEOUT, "both networks work", succeed)?;
    for (mut near, mut far) in open {
        near.write_all(b"x")?;
        far.set_read_timeout(Some(TIMEOUT))?;
        far.read_exact(&mut [0])?;
    }
    lab.finish();
    Ok(())
}

/// Each client with each address of the server.
struct Clients<'a>(Vec<(&'a Container, SocketAddr)>);

impl Clients<'_> {
    /// Starts all connections, runs `meanwhile`, and checks that each has the `expected` result.
    fn get(
        &self,
        expected: Result<(), ErrorKind>,
        meanwhile: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut attempts = Vec::new();
        for &(client, to) in &self.0 {
            // The thread inherits the container's network namespace.
            let connect = move || TcpStream::connect_timeout(&to, TIMEOUT);
            attempts.push((client.name(), to, client.inside(|| Ok(thread::spawn(connect)))?));
        }
        meanwhile()?;
        for (client, to, attempt) in attempts {
            let result = attempt.join().expect("connecting does not panic");
            let result = result.map(drop).map_err(|error| error.kind());
            ensure!(result == expected, "{client} to {to}: {result:?} instead of {expected:?}");
        }
        Ok(())
    }
}
