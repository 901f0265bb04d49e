//! Follows the manual's recipe for a fixed source address, and checks which address the partner
//! sees.

use std::{fs, io::Write as _, net::TcpListener, path::Path, thread};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Daemon, Lab, eventually, in_network_namespace};

use super::site::{IDLE, Site, TIMEOUT};

const PARTNER: &str = "api.partner.example";
const SERVICE: &str = include_str!("../../../../deploy/examples/fixed-source/compose.yaml");
const CONFIG: &str = include_str!("../../../../deploy/examples/fixed-source/haproxy.cfg");

/// Builds the image `haproxy` from this machine's program.
const HAPROXY_IMAGE: &str = r#"
program=/usr/sbin/haproxy
docker create --name base weft-test
tar -ch $program $(ldd $program | grep -oE '/lib[^ ]+' | sort -u) | docker cp - base:/
docker commit --change 'USER 99' --change 'STOPSIGNAL SIGUSR1' \
  --change 'CMD ["/usr/sbin/haproxy", "-W", "-db", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]' base haproxy
docker rm base"#;

#[test]
#[ignore = "needs current Compose, SSH and HAProxy: run `make test-deploy`"]
fn partner_sees_only_the_relays_host() -> anyhow::Result<()> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/outside-access.md");
    let mut blocks = Block::read(&page)?;
    blocks.retain(|block| block.text.contains("relay"));
    let [deploy, restrict] = &blocks[..] else {
        anyhow::bail!("the guide has other blocks: {blocks:#?}")
    };

    let site = Site::start(3, "shop")?;
    let _name_server = start_partner(&site.lab)?;
    site.sh(1, HAPROXY_IMAGE)?;

    let application = format!("  web: {{{IDLE}}}\n  other: {{{IDLE}}}\n");
    site.write_project(&format!("services:\n{application}"))?;
    site.deploy("--place web=h1,h2")?.ok()?;

    site.write_project(&format!("{SERVICE}{application}"))?;
    let config = CONFIG.replace("192.0.2.53", &site.lab.host(1).address().to_string());
    fs::write(site.directory(1).join("haproxy.cfg"), config)?;
    follow(&site, deploy)?;

    // A connection to the partner's address bypasses the relay, like any other outbound traffic.
    for host in [1, 2] {
        expect_source(&site, host, "web", PARTNER, 3)?;
        expect_source(&site, host, "web", &site.lab.router().to_string(), host)?;
    }
    expect_source(&site, 1, "other", PARTNER, 3)?;

    follow(&site, restrict)?;
    eventually(TIMEOUT, "the policy denies the other service", || {
        let error = source_of(&site, 1, "other", PARTNER).err().context("it connects")?;
        ensure!(format!("{error:#}").contains("timed out"), "{error:#}");
        Ok(())
    })?;
    expect_source(&site, 1, "web", PARTNER, 3)?;

    site.deploy("--place relay=h2,h3")?.ok()?;
    site.lab.host(3).power_off()?;
    eventually(TIMEOUT, "every call passes through the remaining relay", || {
        (0..10).try_for_each(|_| has_source(&site, 1, "web", PARTNER, 2))
    })?;
    site.lab.finish();
    Ok(())
}

/// Starts a server on the hosts' router that sends each client its address. Returns the DNS server
/// on h1 that resolves the partner's name to it.
fn start_partner(lab: &Lab) -> anyhow::Result<Daemon> {
    let listen = || Ok(TcpListener::bind("0.0.0.0:443")?);
    let listener = in_network_namespace(&lab.underlay_namespace(), listen)?;
    thread::spawn(move || {
        while let Ok((mut stream, client)) = listener.accept() {
            // A client that has gone reports its own failure.
            let _ = writeln!(stream, "{}", client.ip());
        }
    });

    let dnsmasq = format!(
        "dnsmasq -k --conf-file= --no-hosts --no-resolv --user=root --pid-file= --bind-interfaces \
         --listen-address={} --host-record={PARTNER},{}",
        lab.host(1).address(),
        lab.router()
    );
    Daemon::start(lab.host(1), "dnsmasq", &dnsmasq.split_whitespace().collect::<Vec<_>>())
}

fn follow(site: &Site, block: &Block) -> anyhow::Result<()> {
    let mut printed = Vec::new();
    for (host, command) in block.commands() {
        printed.push(site.sh(host.into(), &format!("{command} 2>&1"))?);
    }
    block.check_output(&printed.join("\n"))
}

/// Waits until a call from `service` on `host` to `target` arrives from the host `expected`.
fn expect_source(
    site: &Site,
    host: u8,
    service: &str,
    target: &str,
    expected: u8,
) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{service} on h{host} reaches {target} from h{expected}"), || {
        has_source(site, host, service, target, expected)
    })
}

fn has_source(
    site: &Site,
    host: u8,
    service: &str,
    target: &str,
    expected: u8,
) -> anyhow::Result<()> {
    let source = source_of(site, host, service, target)?;
    ensure!(source == site.lab.host(expected).address().to_string(), "the partner saw {source:?}");
    Ok(())
}

/// Returns the address that the partner sees when `service` on `host` connects to `target`.
fn source_of(site: &Site, host: u8, service: &str, target: &str) -> anyhow::Result<String> {
    site.sh(host.into(), &format!("docker exec shop-{service}-1 nc -w 3 {target} 443"))
}
