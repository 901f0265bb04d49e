use std::assert_matches;

use weft_vxlan::{
    Underlay, UnderlayChanges, UnderlayError, advertise_address, probe, probe_unless_restarted,
    successor,
};

use crate::lab::{in_lab, run};

#[test]
fn preflight_passes_on_this_system() {
    assert_eq!(probe(), []);
}

#[test]
#[ignore = "needs nft 0.9.8: run `make test-oldest-nft`"]
fn preflight_passes_with_oldest_nft() {
    assert_preflight_passes_with("v0.9.8");
}

#[test]
#[ignore = "needs nft 1.1: run `make test-newest-nft`"]
fn preflight_passes_with_newest_nft() {
    assert_preflight_passes_with("v1.1.");
}

fn assert_preflight_passes_with(expected: &'static str) {
    in_lab(async move |lab| {
        let version = run(&lab.namespace("bare"), "nft --version");
        assert!(version.contains(expected), "{version}");
        assert_eq!(probe(), []);
    });
}

#[test]
fn preflight_names_the_part_that_nft_rejects() {
    in_lab(async |lab| {
        let (bare, dir) = (lab.namespace("bare"), tempfile::tempdir().unwrap());
        let (real, wrapper) = (dir.path().join("real"), dir.path().join("wrapper"));
        let nft = run(&bare, "sh -c 'command -v nft'");
        let (nft, real, wrapper) = (nft.trim(), real.display(), wrapper.display());
        // Corrupt an expression that only the service rules use.
        let script = format!("#!/bin/sh\nsed 's/reject with tcp/missing with/' | {real} \"$@\"\n");
        std::fs::write(wrapper.to_string(), script).unwrap();
        run(
            &bare,
            &format!("cp {nft} {real} && chmod +x {wrapper} && mount --bind {wrapper} {nft}"),
        );
        let missing = probe();
        assert_eq!(missing.iter().map(|it| it.feature).collect::<Vec<_>>(), ["services"]);
        assert!(missing[0].reason.contains("syntax error"), "{missing:?}");

        // A restarted agent does not repeat the check.
        assert_eq!(probe_unless_restarted(&bare), missing);
        run(&bare, &format!("{real} add table inet weft"));
        assert_eq!(probe_unless_restarted(&bare), []);
    });
}

#[test]
fn preflight_reports_missing_nft() {
    in_lab(async |lab| {
        // Hide `nft` in every standard directory.
        let bare = lab.namespace("bare");
        for dir in ["/usr/sbin", "/usr/bin", "/sbin", "/bin"] {
            if std::path::Path::new(dir).join("nft").exists() {
                run(&bare, &format!("mount --bind /dev/null {dir}/nft"));
            }
        }
        let missing = probe();
        assert_eq!(missing.len(), 1, "{missing:?}");
        assert!(missing[0].to_string().contains("install nftables"), "{missing:?}");
    });
}

#[test]
fn underlay_is_detected_from_routes() {
    in_lab(async |lab| {
        let host = lab.namespace("host");
        assert_matches!(advertise_address(&host), Err(UnderlayError::NoAddress));
        for command in [
            "ip link add eth0 type veth peer name far0",
            "ip link set far0 up",
            "ip link set eth0 mtu 9000 up",
            "ip addr add 198.51.100.7/24 dev far0",
            "ip addr add 192.0.2.7/24 dev eth0",
            "ip addr add 192.0.2.8/24 dev eth0",
            "ip addr add 2001:db8::7/64 dev eth0 nodad",
            "ip route add 10.0.0.0/8 via 192.0.2.1",
            "ip route add default via 192.0.2.1 src 192.0.2.8",
        ] {
            run(&host, command);
        }
        let vtep = advertise_address(&host).unwrap();
        assert_eq!(vtep.to_string(), "192.0.2.8");
        let underlay = Underlay::of(vtep, &[], &host).unwrap();
        assert_eq!((underlay.ifname.as_str(), underlay.mtu), ("eth0", 9000));
        assert_eq!(underlay.subnet.to_string(), "192.0.2.0/24");
        let routes: Vec<_> = underlay.routes.iter().map(ToString::to_string).collect();
        assert_eq!(routes, ["10.0.0.0/8", "192.0.2.0/24", "198.51.100.0/24", "2001:db8::/64"]);
        let elsewhere = Underlay::of("192.0.2.99".parse().unwrap(), &[], &host);
        assert_matches!(elsewhere, Err(UnderlayError::NoSuchAddress { .. }));

        // The MTU comes from the egress interface towards the peers, not from the VTEP's interface.
        run(&host, "ip addr add 203.0.113.7/32 dev lo");
        let mtu = |peers: &[&str]| {
            let peers: Vec<_> = peers.iter().map(|peer| peer.parse().unwrap()).collect();
            Underlay::of("203.0.113.7".parse().unwrap(), &peers, &host).unwrap().mtu
        };
        assert_eq!(mtu(&[]), 9000);
        assert_eq!(mtu(&["192.0.2.1", "198.51.100.1"]), 1500);
        assert_eq!(mtu(&["192.0.2.1"]), 9000);
    });
}

#[test]
fn successor_replaces_lost_address() {
    in_lab(async |lab| {
        let host = lab.namespace("host");
        for command in [
            "ip link add eth0 type veth peer name far0",
            "ip link add docker0 type bridge",
            "ip link set far0 up && ip link set eth0 up && ip link set docker0 up",
            "ip addr add 172.17.0.1/16 dev docker0",
        ] {
            run(&host, command);
        }
        let subnet = "192.0.2.0/24".parse().unwrap();
        let found = || successor("eth0", subnet, &host).unwrap().map(|vtep| vtep.to_string());
        // After a DHCP lease expires, an unrelated interface's address must not be chosen.
        assert_eq!(found(), None);
        run(&host, "ip addr add 198.51.100.9/24 dev eth0");
        assert_eq!(found().as_deref(), Some("198.51.100.9"));
        // The interface is enslaved to a bridge, which takes over the subnet.
        run(&host, "ip link add br0 type bridge && ip link set eth0 master br0");
        run(&host, "ip link set br0 up && ip addr add 192.0.2.62/24 dev br0");
        assert_eq!(found().as_deref(), Some("192.0.2.62"));
        run(&host, "ip link del br0 && ip addr flush dev eth0");
        run(&host, "ip addr add 203.0.113.5/24 dev far0");
        run(&host, "ip route add default via 203.0.113.1 dev far0");
        assert_eq!(found().as_deref(), Some("203.0.113.5"));
    });
}

#[test]
fn underlay_changes_are_reported_once() {
    in_lab(async |lab| {
        let host = lab.namespace("host");
        let changes = UnderlayChanges::follow(&host).unwrap();
        assert!(!changes.have_come());
        for command in ["ip addr add 192.0.2.7/32 dev lo", "ip addr del 192.0.2.7/32 dev lo"] {
            run(&host, command);
            assert!(changes.have_come(), "{command}");
            assert!(!changes.have_come(), "{command}");
        }
    });
}
