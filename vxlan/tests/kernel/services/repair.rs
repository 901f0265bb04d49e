use std::time::Duration;

use weft_model::Protocol;
use weft_vxlan::Namespace;

use crate::services::{
    pair::{Pair, Service, VIPS, eventually, on_pair, run},
    traffic::{TcpClient, request, request_many, serve},
};

/// Waits until host 1 counts another repair. The next periodic resync is ten minutes away, so the
/// repair must come from a notification.
async fn healed(pair: &Pair, repairs: u64) {
    eventually("the service tables are repaired", async || {
        let status = pair.one.status();
        if status.repairs > repairs { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

/// Returns the name of the map that holds a frontend's slots, and one slot in `nft` syntax.
fn a_slot_of(inside: &Namespace, frontend: &str) -> (String, String) {
    let listing = run(inside, "nft list table inet weft-services");
    let mut map = "";
    for line in listing.lines().map(str::trim) {
        if let Some(name) = line.strip_prefix("map ") {
            map = name.trim_end_matches(" {");
        }
        let slots = line.split(['{', ',', '}']).map(str::trim);
        if let Some(slot) = slots.clone().find(|slot| slot.starts_with(&format!("{frontend} . "))) {
            return (map.to_owned(), slot.to_owned());
        }
    }
    panic!("{frontend} has no slots: {listing}");
}

#[test]
fn external_changes_are_reverted() {
    on_pair(&[1, 2, 3, 11], async |pair| {
        for container in [2, 3, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        let service = Service {
            affinity: Some(Duration::from_mins(10)),
            ..Service::new(80, 8080, &[2, 3, 11])
        };
        let mut balance = service.balance(1);
        balance.frontends.extend(Service::new(81, 8080, &[2, 3, 11]).balance(1).frontends);
        pair.serve(&balance).await;
        let inside = pair.one.network_namespace();
        let listing = || {
            let tables = ["inet", "bridge"].map(|family| {
                let table = run(&inside, &format!("nft -s list table {family} weft-services"));
                // Ignore affinity entries, which the kernel adds and weft does not restore.
                let noted = ["elements = { 10.1.0.1 }", "elements = { fd00:1::1 }"];
                let ours = table.lines().filter(|line| !noted.contains(&line.trim()));
                // Normalise the elements, which are listed in any order and several per line.
                let words = ours.flat_map(|line| line.split(", ")).map(|word| {
                    let word = word.trim_matches(|c: char| c.is_whitespace() || "{},".contains(c));
                    word.trim_start_matches("elements = { ").to_owned()
                });
                let mut ours: Vec<_> = words.collect();
                ours.sort();
                ours
            });
            tables.concat()
        };
        let before = listing();
        let chain = before.iter().find_map(|line| line.strip_prefix("chain to-web"));
        let chain = format!("to-web{}", chain.unwrap());
        let (map, slot) = a_slot_of(&inside, "10.1.0.200 . tcp . 81");
        let (key, _) = slot.split_once(" : ").unwrap();
        let other = if map.ends_with('0') { "port-slots4-1" } else { "port-slots4-0" };
        let (map6, _) = a_slot_of(&inside, &format!("{} . tcp . 81", VIPS[1]));
        for edit in [
            "nft flush ruleset".into(),
            "nft delete table inet weft-services".into(),
            "nft delete table bridge weft-services".into(),
            "nft flush chain inet weft-services prerouting".into(),
            "nft insert rule inet weft-services prerouting counter accept".into(),
            "nft flush map inet weft-services port-affinity4".into(),
            format!("nft flush map inet weft-services {map6}"),
            format!("nft delete element inet weft-services {map} {{ {key} }}"),
            format!(
                "nft 'delete element inet weft-services {map} {{ {key} }}; \
                 add element inet weft-services {map} {{ {key} : 10.1.0.66 . 6666 }}'"
            ),
            format!("nft add element inet weft-services {other} {{ {slot} }}"),
            format!(
                "nft add element inet weft-services {map} \
                 {{ 10.1.0.77 . tcp . 80 . 7 : 10.1.0.66 . 6666 }}"
            ),
            format!(
                "nft add element inet weft-services {map} \
                 {{ 10.1.0.77 . sctp . 80 . 7 : 10.1.0.66 . 6666 }}"
            ),
            "nft flush set inet weft-services port-connections4".into(),
            "nft flush set bridge weft-services port-replies4".into(),
            "nft delete element bridge weft-services clients \
                { $(nft list set bridge weft-services clients | grep -o 02:[0-9a-f:]* | head -1) }"
                .into(),
            "nft add element inet weft-services port-affinity4 { 10.1.0.77 . tcp . 80 : goto refuse }"
                .into(),
            "nft add set inet weft-services mine '{ type ipv4_addr; }'".into(),
            "nft add chain inet weft-services mine '{ type filter hook forward priority 0; policy drop; }'"
                .into(),
            "nft add chain bridge weft-services mine".into(),
            format!("nft insert rule inet weft-services {chain} drop"),
            format!("nft flush chain inet weft-services {chain}"),
        ] {
            let repairs = pair.one.status().repairs;
            let edit: String = edit;
            run(&inside, &edit);
            // Client entries also expire by themselves, so restoring one is not counted.
            if !edit.contains("weft-services clients") {
                healed(&pair, repairs).await;
            }
            eventually(&format!("the tables are restored after `{edit}`"), async || {
                let now = listing();
                let lacks = |a: &[String], b: &[String]| -> Vec<String> {
                    a.iter().filter(|line| !b.contains(line)).cloned().collect()
                };
                if now == before {
                    Ok(())
                } else {
                    Err(format!("-{:?}\n+{:?}", lacks(&before, &now), lacks(&now, &before)))
                }
            })
            .await;
            for (vip, port) in VIPS.into_iter().flat_map(|vip| [(vip, 80), (vip, 81)]) {
                for answer in request_many(pair.sandbox(1), Protocol::Tcp, (vip, port), 5) {
                    answer.unwrap_or_else(|error| panic!("{error:?} after `{edit}`"));
                }
            }
        }
    });
}

#[test]
fn change_during_large_repair_is_reverted() {
    on_pair(&[1, 2, 3], async |pair| {
        for container in [2, 3] {
            serve(container, pair.sandbox(container), 8080);
        }
        let mut balance = Service::new(80, 8080, &[2, 3]).balance(1);
        for port in 1000..1500 {
            balance.frontends.extend(Service::new(port, 8080, &[2, 3]).balance(1).frontends);
        }
        pair.one.serve(&balance).await;
        let inside = pair.one.network_namespace();
        let repairs = pair.one.status().repairs;
        let (map, slot) = a_slot_of(&inside, "10.1.0.200 . tcp . 80");
        let (key, _) = slot.split_once(" : ").unwrap();
        // Delete the slot as soon as it reappears, while the repair is still in progress.
        let delete = format!("nft delete element inet weft-services {map} '{{ {key} }}'");
        run(&inside, &format!("nft flush ruleset; until {delete} 2>&1; do :; done"));
        healed(&pair, repairs).await;
        eventually("the slot is restored", async || {
            let listing = run(&inside, &format!("nft list map inet weft-services {map}"));
            if listing.contains(&slot) { Ok(()) } else { Err(format!("{slot} is missing")) }
        })
        .await;
        for answer in request_many(pair.sandbox(1), Protocol::Tcp, (VIPS[0], 1499), 5) {
            answer.unwrap();
        }
    });
}

#[test]
fn connections_survive_ruleset_reload() {
    on_pair(&[1, 11], async |pair| {
        serve(11, pair.sandbox(11), 8080);
        pair.serve(&Service::new(80, 8080, &[11]).balance(1)).await;
        let mut connection = TcpClient::start(pair.sandbox(1), (VIPS[0], 80)).unwrap();
        // The backend's reverse NAT element now exists only in the kernel, not in the desired
        // state.
        pair.serve(&Service::new(80, 8080, &[]).balance(1)).await;
        let repairs = pair.one.status().repairs;
        run(&pair.one.network_namespace(), "nft add rule inet weft-services answers counter");
        healed(&pair, repairs).await;
        connection.check_alive().unwrap();
    });
}

#[test]
fn user_tables_are_left_alone() {
    on_pair(&[1, 2], async |pair| {
        serve(2, pair.sandbox(2), 8080);
        let service = Service::new(80, 8080, &[2]);
        pair.serve(&service.balance(1)).await;
        let inside = pair.one.network_namespace();
        assert!(!run(&inside, "nft list tables").contains("weft-user"));
        crate::lab::add_user_table(&inside);
        run(&inside, "nft add rule inet weft-user forward ip daddr 10.9.9.9 drop");
        run(&inside, "nft add table inet mine; nft add chain inet mine input");
        let (repairs, changes) = (pair.one.status().repairs, pair.one.status().changes);
        run(&inside, "nft delete table bridge weft-services");
        healed(&pair, repairs).await;
        assert!(run(&inside, "nft list table inet weft-user").contains("10.9.9.9"));
        assert!(run(&inside, "nft list table inet mine").contains("input"));
        assert_eq!(pair.one.status().changes, changes);
        pair.one.withdraw();
        eventually("the service tables are deleted", async || {
            let tables = run(&inside, "nft list tables");
            if tables.contains("weft-services") { Err(tables) } else { Ok(()) }
        })
        .await;
        assert!(run(&inside, "nft list table inet weft-user").contains("10.9.9.9"));
    });
}

#[test]
fn restart_applies_only_differences() {
    on_pair(&[1, 2, 3, 11], async |mut pair| {
        for container in [2, 3, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        let service = Service::new(80, 8080, &[2, 11]).balance(1);
        pair.serve(&service).await;
        let mut old = TcpClient::start(pair.sandbox(1), (VIPS[0], 80)).unwrap();
        let one = pair.one;
        let inside = one.network_namespace();
        let generation = || {
            let listing = run(&inside, "nft -a list table inet weft-services");
            listing.lines().filter(|line| line.contains("handle")).count()
        };
        let (handles, listing) =
            (generation(), run(&inside, "nft -sa list table inet weft-services"));
        pair.one = one.restart(&service).await;
        pair.one.serves(&service).await;
        assert_eq!(pair.one.status().changes, 0, "{:?}", pair.one.status());
        assert_eq!(generation(), handles);
        assert_eq!(run(&inside, "nft -sa list table inet weft-services"), listing);
        old.check_alive().unwrap();

        // An agent that restarts with other services changes only the difference.
        let other = Service::new(80, 8080, &[3]).balance(1);
        let one = pair.one;
        pair.one = one.restart(&other).await;
        pair.one.serves(&other).await;
        assert_eq!(pair.one.status().changes, 1, "{:?}", pair.one.status());
        old.check_alive().unwrap();
        assert_eq!(request(pair.sandbox(1), Protocol::Tcp, (VIPS[0], 80)).unwrap().container, 3);

        // Removing all services after a restart deletes the tables.
        let one = pair.one;
        pair.one = one.restart(&other).await;
        pair.one.withdraw();
        eventually("the service tables are deleted", async || {
            let tables = run(&inside, "nft list tables");
            if tables.contains("weft-services") { Err(tables) } else { Ok(()) }
        })
        .await;
    });
}
