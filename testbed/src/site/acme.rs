//! Runs the ACME test server pebble and its DNS server on a lab machine.

use std::{fs, net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;
use serde_json::json;

use crate::{Daemon, Host, eventually};

/// A CA that validates challenges as a public one does.
#[derive(Debug)]
pub(super) struct Acme {
    host: Arc<Host>,
    _daemons: [Daemon; 2],
}

impl Acme {
    pub(super) fn start(host: &Arc<Host>) -> anyhow::Result<Self> {
        let (dir, ip) = (host.dir().display(), host.address());
        host.sh(&format!(
            "cd {dir}; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
             -subj /CN=pebble -addext subjectAltName=IP:{ip} -keyout acme.key -out acme.pem"
        ))?;
        let config = json!({"pebble": {
            "listenAddress": format!("{ip}:14000"),
            "managementListenAddress": format!("{ip}:15000"),
            "certificate": format!("{dir}/acme.pem"),
            "privateKey": format!("{dir}/acme.key"),
            "httpPort": 80,
            "tlsPort": 443,
        }});
        fs::write(host.dir().join("pebble.json"), config.to_string())?;
        let dns = format!(
            "exec pebble-challtestsrv -dns01 {ip}:53 -management {ip}:8055 -http01= -https01= \
             -tlsalpn01= -defaultIPv4= -defaultIPv6="
        );
        let pebble = format!(
            "PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 \
             exec pebble -config {dir}/pebble.json -dnsserver {ip}:53"
        );
        let dns = Daemon::start(host, "dns", &["sh", "-c", &dns])?;
        let pebble = Daemon::start(host, "pebble", &["sh", "-c", &pebble])?;
        let fetch_root = format!(
            "cd {dir}; curl -fsS --noproxy '*' --cacert acme.pem -o root.pem https://{ip}:15000/roots/0"
        );
        eventually(Duration::from_mins(1), "pebble responds", || host.sh(&fetch_root))
            .with_context(|| pebble.log())?;
        Ok(Self { host: Arc::clone(host), _daemons: [dns, pebble] })
    }

    /// Returns the certificate of the ACME server itself, which proxies must trust.
    pub(super) fn certificate(&self) -> PathBuf {
        self.host.dir().join("acme.pem")
    }

    /// Returns a curl command that trusts this CA, and connects to `host` for every name.
    pub(super) fn client(&self, host: &Host) -> String {
        format!(
            "curl -sS --noproxy '*' --http1.1 -m 20 --cacert {} --connect-to ::{}:",
            self.host.dir().join("root.pem").display(),
            host.address()
        )
    }

    /// Returns the URL of the ACME directory.
    pub(super) fn directory(&self) -> String {
        format!("https://{}:14000/dir", self.host.address())
    }

    /// Returns the URL that configures the DNS server.
    pub(super) fn dns_api(&self) -> String {
        format!("http://{}:8055", self.host.address())
    }

    /// Makes every name resolve to `address`.
    pub(super) fn resolve_to(&self, address: IpAddr) -> anyhow::Result<()> {
        let (api, body) = (self.dns_api(), json!({"ip": address}));
        let command = format!("curl -fsS --noproxy '*' -d '{body}' {api}/set-default-ipv4");
        self.host.sh(&command).map(drop)
    }

    /// Returns an `acme.env` for this CA. Traefik's image already selects its directory.
    pub(super) fn environment(&self, with_dns_challenge: bool) -> String {
        let (ip, traefik) = (self.host.address(), "TRAEFIK_CERTIFICATESRESOLVERS_CA_ACME");
        let account = format!(
            "ACME_EMAIL=admin@shop.test\nACME_SERVER={}\n{traefik}_EMAIL=admin@shop.test\n",
            self.directory()
        );
        // The DNS server has no NS records, so Traefik cannot check the propagation itself.
        let challenge = format!(
            "{traefik}_DNSCHALLENGE_PROVIDER=exec\n{traefik}_DNSCHALLENGE_RESOLVERS={ip}:53\n\
             {traefik}_DNSCHALLENGE_PROPAGATION_DISABLECHECKS=true\nEXEC_PATH=/bin/set-txt\n"
        );
        if with_dns_challenge { account + &challenge } else { account }
    }
}
