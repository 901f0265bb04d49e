//! Tests of the routing to NAT addresses, on a host with other programs' marks and routes.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

use weft_model::Protocol;

use crate::services::{
    pair::{eventually, run, run_isolated, runtime_builder},
    site::{Options, PublishedPort, Site, addresses},
    traffic::{request, serve},
};

#[test]
fn nat_addresses_work_with_foreign_marks_and_routes() {
    run_isolated(runtime_builder(), async |dir: PathBuf| {
        let site = Site::new(&dir, Options { is_slow: true, has_nat_addresses: true }).await;
        let (host, own) = (&site.hosts[&1].namespace, addresses(1)[0]);
        site.open(&[PublishedPort::new(8080, &[1])]).await;
        serve(0, host, 9000);
        let works = async |situation: &str, is_marked: bool| {
            eventually(situation, async || {
                let rules = run(host, "ip rule show table 30566");
                if rules.contains("fwmark") != is_marked {
                    return Err(rules);
                }
                for (from, to) in [
                    (&site.client, (own, 8080)),
                    (host, (IpAddr::V4(Ipv4Addr::LOCALHOST), 8080)),
                    (&site.sandboxes[&1], (own, 9000)),
                ] {
                    request(from, Protocol::Tcp, to).map_err(|it| format!("{to:?}: {it:?}"))?;
                }
                Ok(())
            })
            .await;
        };
        let nft = |chains: &str| {
            let file = dir.join("other.nft");
            std::fs::write(&file, format!("table inet other {{\n{chains}\n}}")).unwrap();
            run(host, &format!("nft -f {}", file.display()));
        };
        run(host, "ip route add default via 192.0.2.9");

        // Another program's use of weft's bit survives.
        nft("chain a { type filter hook prerouting priority mangle; meta mark set 0x10000000; }
             chain b { type filter hook input priority 0; iif eth0 tcp dport 9000 meta mark 0 drop; }");
        works("an early mark", true).await;
        request(&site.client, Protocol::Tcp, (own, 9000)).unwrap();
        run(host, "nft delete table inet other");

        nft("chain set-mark { meta mark set 1; }
             chain a { type filter hook prerouting priority 0; jump set-mark; }
             chain b { type route hook output priority 0; jump set-mark; }");
        works("a late mark", false).await;
        run(host, "nft delete table inet other");
        works("no mark", true).await;

        for (object, what) in [("rule", "fwmark 1 lookup 9"), ("route", "blackhole 10.119.0.0/17")]
        {
            run(host, &format!("ip {object} add {what}"));
            works(what, false).await;
            run(host, &format!("ip {object} del {what}"));
            works("the usual routing", true).await;
        }
    });
}
