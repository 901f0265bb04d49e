//! The differential test's check of refused connections.

use std::{cell::Cell, io::ErrorKind, net::SocketAddr};

use socket2::{Domain, Socket, Type};
use weft_model::Protocol;
use weft_vxlan::DeadHosts;

use super::{Route, set_backends};
use crate::services::{
    pair::{eventually, ips, net, node, run},
    site::{Site, TARGET},
    traffic::{Failed, TcpClient, request},
};

/// Makes host 1 refuse host 2. That host keeps running, so all other traffic must still reach it.
pub(super) async fn refuses_only_new_connections(site: &Site) {
    set_backends(site, &[2]).await;
    let routes = [Route::Direct, Route::ToBackend, Route::Vip, Route::PublishedRemote];
    let ends = routes.map(|route| [false, true].map(|is_v6| route.ends(site, is_v6))).concat();
    let mut open: Vec<_> = ends.iter().map(|it| TcpClient::start(it.0, it.1).unwrap()).collect();
    let (plane, namespace) = (&site.hosts[&1].plane, site.hosts[&1].network_namespace());
    let state = "nft list chains | sort; sysctl net.ipv4.icmp_ratemask net.ipv6.icmp.ratemask";
    let before = run(&namespace, state);
    let set = async |dead: DeadHosts| {
        plane.refuse(dead);
        // A query responds before its pass, so the second response follows the change.
        for _ in 0..2 {
            plane.traffic(net()).await.unwrap();
        }
    };
    let renew = async || set(DeadHosts { plain: [node(2)].into(), ..DeadHosts::default() }).await;

    run(&namespace, "sysctl -qw net.ipv6.icmp.ratelimit=1000");
    renew().await;
    let sets = run(&namespace, "nft list sets | grep -A5 'set unreachable'");
    assert_eq!(sets.matches("timeout 9s\n").count(), 4, "{sets}");
    let mut sockets = Vec::new();
    for &(client, to) in &ends {
        let to = SocketAddr::from(to);
        // These are more than the kernel's rate limit would answer before the deadline.
        let connect = |_| {
            let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), None)?;
            let error = socket.connect(&to.into()).unwrap_err();
            Ok::<_, Failed>((to, socket, Cell::new(error.kind())))
        };
        sockets.extend(client.run(|| (0..40).map(connect).collect::<Result<Vec<_>, _>>()).unwrap());
    }
    eventually("every connection is refused", async || {
        renew().await;
        sockets.iter().try_for_each(|(to, socket, last)| {
            if let Some(error) = socket.take_error().unwrap() {
                last.set(error.kind());
            }
            (last.get() == ErrorKind::HostUnreachable).ok_or_else(|| format!("{to}: {last:?}"))
        })
    })
    .await;
    for (&(client, to), connection) in ends.iter().zip(&mut open) {
        assert_eq!(connection.check_alive(), Ok(()), "{to:?}");
        assert!(request(client, Protocol::Udp, to).is_ok(), "{to:?}");
    }
    for ip in ips(3) {
        TcpClient::start(&site.sandboxes[&1], (ip, TARGET)).unwrap();
    }

    set(DeadHosts::default()).await;
    assert_eq!(run(&namespace, state), before);
    for (&(client, to), connection) in ends.iter().zip(&mut open) {
        assert_eq!(connection.check_alive(), Ok(()), "{to:?}");
        assert!(TcpClient::is_accepted(client, to, false), "{to:?}");
    }
}
