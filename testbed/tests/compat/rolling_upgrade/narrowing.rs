//! Rolls every kind of setting that narrows access back to the previous release.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use weft_test_support::server::Server;
use weft_testbed::{By, Echo, Lab, eventually, in_network_namespace, previous_release};

use super::replace_agent;

const TIMEOUT: Duration = Duration::from_secs(45);

/// Add a command here, and an allowed and a refused connection below, for each new setting that
/// narrows access. `FIRST` and `SECOND` stand for the hosts' addresses.
const SETTINGS: [&str; 10] = [
    "network update app --docker --label-ports 9000 --docker-api traefik.",
    "policy deny app",
    "policy allow app --from client --to web --port 80",
    "policy deny app --to web --audit",
    "policy deny app --to-cidr 0.0.0.0/0",
    "policy allow app --from client --to-domain api.example.com",
    "service create web --network app --port 80 --publish 8080:80",
    "publish web 8081:80 --allow-from SECOND",
    "publish web 8090-8091:80-81 --allow-from FIRST",
    "publish web 8082:80 --mode host",
];

/// Changes that make the previous release write the records again.
const CHANGES: [&str; 4] = [
    "service update web --label-add tier=front",
    "service update web --label-rm tier",
    "network update app --label-ports 9001",
    "network update app --label-ports 9000",
];

/// Exports the declarations without the owner, which release 0.9.0 does not print.
const EXPORT: &str = "weft export | sed '/^owner = /,+1d'";

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn rollback_widens_no_access() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(2).build()?;
    let (first, second, underlay) = (lab.host(1), lab.host(2), lab.underlay_namespace());
    let current = fs::read_link(first.dir().join("bin/weft"))?;
    lab.form_cluster()?;
    lab.create_network("app")?;
    let [web, client, stranger] =
        [(first, "web"), (second, "client"), (second, "stranger")].map(|(host, name)| {
            let container = host.container(name)?;
            container.attach("app", "")?;
            anyhow::Ok(container)
        });
    let (web, client, stranger) = (web?, client?, stranger?);
    let _echoes = [Echo::start(&web, 80)?, Echo::start(&web, 81)?];
    let outside = SocketAddr::new(lab.router(), 80);
    let listener = in_network_namespace(&underlay, || Ok(std::net::TcpListener::bind(outside)?))?;
    Server::tcp_echo(listener).detach();
    let ip = web.on("app")?.ips().next().context("no address")?;
    let (client, stranger) = (client.namespace()?, stranger.namespace()?);
    let connects = |from: &Path, to: SocketAddr| {
        let limit = Duration::from_millis(500);
        in_network_namespace(from, || Ok(std::net::TcpStream::connect_timeout(&to, limit)?)).is_ok()
    };
    let refused = [
        (&stranger, (ip, 80).into()),
        (&client, (ip, 81).into()),
        (&client, outside),
        (&underlay, (first.address(), 8081).into()),
        (&underlay, (second.address(), 8091).into()),
        (&underlay, (second.address(), 8082).into()),
    ];
    let (on_first, on_second) = (first.namespace()?, second.namespace()?);
    let allowed: [(_, SocketAddr); 6] = [
        (&client, (ip, 80).into()),
        (&underlay, (first.address(), 8080).into()),
        (&underlay, (second.address(), 8080).into()),
        (&on_second, (first.address(), 8081).into()),
        (&on_first, (second.address(), 8091).into()),
        (&underlay, (first.address(), 8082).into()),
    ];
    eventually(TIMEOUT, "the containers start unrestricted", || {
        ensure!(refused[..3].iter().all(|(from, to)| connects(from, *to)));
        Ok(())
    })?;
    for command in SETTINGS {
        let command = command.replace("FIRST", &first.address().to_string());
        first.weft(&command.replace("SECOND", &second.address().to_string()))?.ok()?;
    }
    let declared = first.sh(EXPORT)?;
    for setting in ["docker", "9000", "traefik."] {
        ensure!(declared.contains(setting), "{setting} is missing from\n{declared}");
    }
    let is_closed = || {
        let open = refused.iter().find(|(from, to)| connects(from, *to));
        ensure!(open.is_none(), "{open:?} connects");
        Ok(())
    };
    eventually(TIMEOUT, "the settings apply", is_closed)?;

    for binary in [&previous, &current] {
        for host in [second, first] {
            replace_agent(host, binary)?;
            lab.wait_all_alive(TIMEOUT)?;
            CHANGES.iter().try_for_each(|command| host.weft(command)?.ok().map(drop))?;
            eventually(TIMEOUT, "the allowed connections work", || {
                allowed.iter().try_for_each(|(from, to)| {
                    By::Tcp.ask(from, *to).map(drop).with_context(|| format!("cannot reach {to}"))
                })
            })?;
            is_closed().with_context(|| format!("{} runs {}", host.name(), binary.display()))?;
            // The export has the network's settings, which no connection here depends on.
            for host in lab.hosts() {
                eventually(TIMEOUT, "the declarations are unchanged", || {
                    let now = host.sh(EXPORT)?;
                    ensure!(
                        now == declared,
                        "{} exports
{now}
not
{declared}",
                        host.name()
                    );
                    Ok(())
                })?;
            }
        }
    }
    lab.finish();
    Ok(())
}
