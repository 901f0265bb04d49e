//! A home server behind NAT adds rented servers with `weft node add`.
//!
//! h1 is at home, behind the router h4, which changes ports. h2 and h3 are rented, and their
//! firewalls drop everything except SSH. h5 is their provider's gateway.

#![expect(clippy::print_stdout, reason = "the output shows what a new user reads")]

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::ensure;
use weft_testbed::{Lab, Machine, eventually, previous_release};

use super::{TIMEOUT, given, serve, succeeds, tree};

const HOME: u8 = 1;
const SERVERS: [u8; 2] = [2, 3];
const ROUTER: u8 = 4;
const GATEWAY: u8 = 5;

const FIREWALL: &str = "table inet filter {
  chain input {
    type filter hook input priority 0; policy drop;
    iif lo accept
    ct state established,related accept
    tcp dport 22 accept
  }
  chain forward { type filter hook forward priority 0; policy drop; }
}";

const NAT_CHAINS: &str = "add table ip nat
    add chain ip nat pre { type nat hook prerouting priority -100; }
    add chain ip nat post { type nat hook postrouting priority 100; }
    add chain ip nat through { type filter hook forward priority 0; }";

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn home_server_serves_visitors_through_two_rented_ones() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(5).build()?;
    let mut site = Site::build(&lab, Addressing::Public)?;

    for server in SERVERS {
        let add = site.add(&format!("--open-firewall root@203.0.113.{server}"))?;
        ensure!(add.contains("joining over SSH") && add.contains("Running: nft"), "{add}");
        ensure!(add.contains(&format!("h{server}: joined the cluster")), "{add}");
    }
    site.publish()?;
    site.serves_visitors()?;
    site.home().sh("weft status --all --wait 60s")?;

    for host in [HOME, 2] {
        site.machines[&host].sh("systemctl restart weft")?;
        site.serves_visitors()?;
    }

    // The servers have found each other, and do so again without the host that introduced them.
    site.power_off(HOME)?;
    site.power_off(2)?;
    site.power_on(2)?;
    succeeds(&site.machines[&2], "weft nodes | grep 'h3 .*alive'")?;

    site.power_on(HOME)?;
    site.start_container()?;
    site.serves_visitors()?;

    // Only the home server can reconnect to a server that has rebooted.
    site.power_off(3)?;
    site.power_on(3)?;
    site.serves_visitors()?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn each_failure_names_a_remedy_that_works() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(5).build()?;
    let site = Site::build(&lab, Addressing::Translated)?;
    site.home().sh("weft network create plain")?;
    let options = "--open-firewall --advertise 203.0.113.2 root@203.0.113.2";

    // The changes to the firewall appear although `weft up` fails.
    site.refuses("--open-firewall root@203.0.113.2", &["Running: nft", "--advertise"])?;

    site.refuses(options, &["`weft network update plain --encrypted`"])?;
    site.home().sh("weft network update plain --encrypted")?;

    site.refuses(&format!("--name h1 {options}"), &["choose another name"])?;
    site.machines[&2].sh("! ls -A /var/lib/weft | grep identity")?;

    lab.host(GATEWAY).sh("nft add rule ip nat through meta l4proto udp drop")?;
    site.refuses(options, &["has joined", "203.0.113.2", "provider's firewall"])?;

    // The repeated command must dial again, because a restarted agent has forgotten the address.
    site.home().sh("systemctl restart weft")?;
    lab.host(GATEWAY).sh("nft flush chain ip nat through")?;
    site.add(options)?;

    site.add("--open-firewall --advertise 203.0.113.3 root@203.0.113.3")?;
    site.publish()?;
    site.serves_visitors()?;
    ensure!(site.home().sh("weft token ls --format json")? == "[]");
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn hosts_return_to_the_previous_release() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(5).build()?;
    let copy = format!("cp {} {}/previous", previous_release()?.display(), given(&lab)?.display());
    lab.host(HOME).sh(&copy)?;
    let site = Site::build(&lab, Addressing::Public)?;
    site.add("--open-firewall root@203.0.113.2 root@203.0.113.3")?;
    site.publish()?;
    site.serves_visitors()?;

    for machine in site.machines.values() {
        machine.sh("./previous install")?;
        site.serves_visitors()?;
    }
    lab.finish();
    Ok(())
}

/// The way in which a rented server has its public address.
#[derive(Clone, Copy)]
enum Addressing {
    Public,
    /// The gateway maps the address to a private one (1:1 NAT).
    Translated,
}

struct Site<'a> {
    lab: &'a Lab,
    addressing: Addressing,
    given: PathBuf,
    machines: BTreeMap<u8, Machine>,
}

impl<'a> Site<'a> {
    /// Boots the three systems, and creates a cluster at home.
    fn build(lab: &'a Lab, addressing: Addressing) -> anyhow::Result<Self> {
        let mut site = Self { lab, addressing, given: given(lab)?, machines: BTreeMap::new() };
        site.set_up_routers()?;
        for host in [HOME, 2, 3] {
            site.boot(host)?;
        }

        for server in SERVERS {
            let machine = &site.machines[&server];
            machine.accept_ssh_from(site.home())?;
            machine.sh(&format!(
                "echo '{FIREWALL}' >/etc/nftables.conf; systemctl enable --now nftables"
            ))?;
        }
        site.home().sh("./weft install; weft up --open-firewall; echo hello >/srv/index.html")?;
        Ok(site)
    }

    fn set_up_routers(&self) -> anyhow::Result<()> {
        for (router, lan) in [(ROUTER, "192.168.1.1"), (GATEWAY, "172.31.0.1")] {
            self.lab.host(router).sh(&format!(
                "echo 1 >/proc/sys/net/ipv4/ip_forward
                 ip addr flush dev eth0; ip addr add 203.0.113.{router}/24 dev eth0
                 ip link add lan up type bridge; ip addr add {lan}/24 dev lan
                 for setting in /proc/sys/net/bridge/bridge-nf-call-*; do
                   [ ! -e $setting ] || echo 0 >$setting
                 done
                 nft '{NAT_CHAINS}'"
            ))?;
        }
        self.lab.host(ROUTER).sh("nft add rule ip nat post oifname eth0 masquerade random")?;

        if matches!(self.addressing, Addressing::Translated) {
            for server in SERVERS {
                self.lab.host(GATEWAY).sh(&format!(
                    "public=203.0.113.{server} private=172.31.0.{server}
                     ip addr add $public/24 dev eth0
                     nft add rule ip nat pre ip daddr $public dnat to $private
                     nft add rule ip nat post ip saddr $private snat to $public"
                ))?;
            }
        }
        Ok(())
    }

    /// Connects `host` to its network, and boots its system.
    fn boot(&mut self, host: u8) -> anyhow::Result<()> {
        let (address, next_hop) = match (host, self.addressing) {
            (HOME, _) => {
                self.plug(host, ROUTER)?;
                ("192.168.1.10".to_owned(), "192.168.1.1")
            }
            (_, Addressing::Public) => (format!("203.0.113.{host}"), "203.0.113.5"),
            (_, Addressing::Translated) => {
                self.plug(host, GATEWAY)?;
                (format!("172.31.0.{host}"), "172.31.0.1")
            }
        };
        self.lab.host(host).sh(&format!(
            "ip addr flush dev eth0; ip addr add {address}/24 dev eth0
             ip route add default via {next_hop}"
        ))?;

        self.machines.insert(host, Machine::boot(self.lab.host(host), &tree()?, &self.given)?);
        Ok(())
    }

    fn plug(&self, host: u8, router: u8) -> anyhow::Result<()> {
        let router = self.lab.host(router);
        let namespace = router.namespace()?;
        // The port of an earlier boot may outlive its host for a moment.
        router.sh(&format!("ip link del p{host} 2>/dev/null || true"))?;
        self.lab.underlay_sh(&format!("ip link set p{host} netns {}", namespace.display()))?;
        router.sh(&format!("ip link set p{host} master lan up")).map(drop)
    }

    fn power_off(&mut self, host: u8) -> anyhow::Result<()> {
        self.machines.remove(&host);
        self.lab.host(host).power_off()
    }

    fn power_on(&mut self, host: u8) -> anyhow::Result<()> {
        self.lab.power_on(host)?;
        self.boot(host)
    }

    fn home(&self) -> &Machine {
        &self.machines[&HOME]
    }

    /// Runs `weft node add` at home, and returns both of its streams.
    fn add(&self, arguments: &str) -> anyhow::Result<String> {
        let output = self.home().sh(&format!("weft node add {arguments} 2>&1"))?;
        println!("h1# weft node add {arguments}\n{output}\n");
        Ok(output)
    }

    fn refuses(&self, arguments: &str, words: &[&str]) -> anyhow::Result<()> {
        let ran = self.home().exec(&["sh", "-c", &format!("weft node add {arguments}")])?;
        println!("h1# weft node add {arguments}\n{}\n", ran.refused(1, words)?);
        Ok(())
    }

    fn publish(&self) -> anyhow::Result<()> {
        self.home().sh("weft network create appnet")?;
        self.start_container()?;
        self.home().sh("weft service create web --network appnet --publish 8080:80").map(drop)
    }

    fn start_container(&self) -> anyhow::Result<()> {
        succeeds(self.home(), "weft network inspect appnet")?;
        serve(self.home(), "--network appnet --name web").map(drop)
    }

    fn serves_visitors(&self) -> anyhow::Result<()> {
        // The gateway does not translate its own connections, so visit from the home router then.
        let visitor = match self.addressing {
            Addressing::Public => self.lab.host(GATEWAY),
            Addressing::Translated => self.lab.host(ROUTER),
        };
        for server in SERVERS {
            eventually(TIMEOUT, &format!("a visitor gets the page through h{server}"), || {
                visitor.sh(&format!("curl -fsS -m 3 http://203.0.113.{server}:8080/ | grep hello"))
            })?;
        }
        Ok(())
    }
}
