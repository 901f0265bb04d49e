//! CLI and API behaviour for operators: input validation, joining and network removal.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Host, Lab, NetworkView, Stop, api_call, eventually, holds_for};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn commands_that_need_an_issuer_name_one() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    let [h1, h2, h3] = [1, 2, 3].map(|index| lab.host(index));
    let names = |host: &Host, command: &str, words: &str| {
        eventually(TIMEOUT, &format!("`{command}` says {words:?}"), || {
            host.weft(command)?.refused(1, &[words])
        })
    };

    let admit = format!("node admit {}", "a".repeat(32));
    for command in [
        "token create",
        "token ls",
        "token rm 5f2c09aa41d87be3",
        "node add --ssh false h4",
        "node rm h2",
        "node rm h3",
        &admit,
        "issuer add h2",
        "authority replace",
        "backup",
    ] {
        names(h3, command, "run the command on h1")?;
    }
    names(h3, "node rename h2 db", "on an issuer (h1)")?;
    names(h1, "node rm h1", "`weft issuer add NODE`")?;

    // A second issuer can add and remove nodes, but lacks the CA key.
    h1.weft("issuer add h2")?.ok()?;
    names(h3, "token create", "run the command on h1 or h2")?;
    names(h3, "issuer rm h2", "run the command on h1, or pass the key")?;
    names(h2, "node rm h2", "run the command on h1")?;
    names(h1, "node rm h1", "run the command on h2")?;

    h1.stop_agent(Stop::Killed)?;
    names(h3, "token create", "run the command on h2")?;
    h2.weft("token create")?.ok()?;
    names(h3, "authority replace", "h1, currently unreachable")?;

    h2.stop_agent(Stop::Killed)?;
    names(h3, "token create", "h1 or h2, currently unreachable")?;
    names(h3, "node rename h3 db", "an issuer (h1 or h2, currently unreachable)")?;
    lab.finish();
    Ok(())
}

#[test]
fn invalid_arguments_are_named_and_change_nothing() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network(
        "app --subnet 10.40.0.0/24 --subnet fd00:40::/64 --aux-address nas=10.40.0.5",
    )?;
    let web = host.container("web")?;
    web.attach("app", "--ip 10.40.0.20 --alias www --mac 02:00:00:00:00:20")?;
    let free = host.container("free")?;
    let pid = free.pid().to_string();
    let before = state(host)?;

    let long = "a".repeat(64);
    let attach = format!("attach {pid} --network app --name free");
    let usage: &[(&str, &[&str])] = &[
        ("", &["Usage"]),
        ("frobnicate", &["frobnicate"]),
        ("compose up -d", &["'up'", "`weft compose deploy`"]),
        ("network create -bad", &["-b"]),
        ("network create under@", &["under@"]),
        (&format!("network create {long}"), &[&long]),
        ("network create x --subnet 10.50.0.0/33", &["10.50.0.0/33", "--subnet"]),
        ("network create x --subnet 10.50.0.0/31", &["10.50.0.0/31", "--subnet"]),
        ("network create x --subnet 127.0.0.0/24", &["127.0.0.0/24", "--subnet"]),
        ("network create x --subnet 224.0.0.0/24", &["224.0.0.0/24", "--subnet"]),
        ("network create x --subnet nonsense", &["nonsense", "--subnet"]),
        ("network create x --gateway 10.50.0", &["10.50.0", "--gateway"]),
        ("network create x --ip-range 10.50.0.0/40", &["10.50.0.0/40", "--ip-range"]),
        ("network create x --aux-address 10.50.0.4", &["10.50.0.4", "NAME=IP"]),
        ("network create x --aux-address a=b", &["a=b"]),
        ("network create x --label novalue", &["novalue", "KEY=VALUE"]),
        ("network create x --opt mtu", &["mtu", "KEY=VALUE"]),
        ("network create my..net", &["contains '.'"]),
        ("service create x --network app --check http://localhost/up", &["http:80/health"]),
        ("service create x --network app -p target=80,target=81", &["more than once"]),
        ("trace web http://web/", &["URL"]),
        ("port web 8080:80", &["8080:80"]),
        (&format!("run --network app --name x --hostname a.{} -- true", &long[1..]), &["64"]),
        ("attach --network app --name x", &["PID|NETNS"]),
        (&format!("attach {pid} --network app"), &["--name"]),
        (&format!("attach {pid} --name x"), &["--network"]),
        (&format!("attach {pid} --network app --name b@d"), &["b@d"]),
        (&format!("{attach} --ip 10.40.0.300"), &["10.40.0.300", "--ip"]),
        (&format!("{attach} --ip6 fd00::g"), &["fd00::g", "--ip6"]),
        (&format!("{attach} --mac 02:00:00"), &["02:00:00", "--mac"]),
        (&format!("{attach} --mac 01:00:5e:00:00:01"), &["01:00:5e:00:00:01", "--mac"]),
        (&format!("{attach} --alias a..b"), &["a..b", "--alias"]),
        ("token create --ttl soon", &["soon", "--ttl"]),
        ("token create --uses 0", &["0", "--uses"]),
        ("token create --uses many", &["many", "--uses"]),
        ("ps --format yaml", &["yaml", "--format"]),
        ("agent --metrics nine", &["nine", "--metrics"]),
        ("completion tcsh2", &["tcsh2"]),
        ("join nonsense", &["nonsense", "weft token create"]),
    ];
    let refusals: &[(&str, &[&str])] = &[
        ("network create app", &["app", "exists"]),
        (
            "network create x --subnet 10.50.0.0/24 --subnet 10.51.0.0/24",
            &["10.50.0.0/24", "10.51.0.0/24"],
        ),
        (
            "network create x --subnet 10.50.0.0/24 --gateway 10.51.0.1",
            &["10.51.0.1", "10.50.0.0/24"],
        ),
        ("network create x --subnet 10.50.0.0/24 --gateway 10.50.0.255", &["10.50.0.255"]),
        ("network create x --subnet 10.50.0.0/24 --ip-range 10.51.0.0/25", &["10.51.0.0/25"]),
        ("network create x --subnet 10.50.0.0/24 --aux-address a=10.51.0.9", &["10.51.0.9"]),
        ("network create x --subnet 10.50.0.0/24 --aux-address a=10.50.0.1", &["10.50.0.1"]),
        ("network create x --opt mtu=12", &["mtu", "12"]),
        ("network create x --opt mtu=lots", &["mtu", "lots"]),
        ("network create x --opt multicast=perhaps", &["multicast", "perhaps"]),
        ("network create x --opt colour=red", &["colour"]),
        ("network create x --opt mtu=1400 --opt mtu=1300", &["mtu", "more than once"]),
        ("network create x --subnet 10.99.0.0/24", &["10.99.0.0/24", "h1"]),
        ("network inspect nowhere", &["nowhere"]),
        ("network rm nowhere", &["nowhere"]),
        ("network rm app", &["app", "web", "h1", "--force"]),
        ("attach 4000000 --network app --name x", &["4000000"]),
        ("attach /run/netns/nowhere --network app --name x", &["/run/netns/nowhere"]),
        ("attach /etc/passwd --network app --name x", &["/etc/passwd"]),
        (&format!("attach {pid} --network nowhere --name x"), &["nowhere"]),
        (&format!("attach {pid} --network app --name web"), &["web"]),
        (&format!("{attach} --ip 10.41.0.9"), &["10.41.0.9", "10.40.0.0/24"]),
        (&format!("{attach} --ip 10.40.0.1"), &["10.40.0.1"]),
        (&format!("{attach} --ip 10.40.0.5"), &["10.40.0.5"]),
        (&format!("{attach} --ip 10.40.0.0"), &["10.40.0.0"]),
        (&format!("{attach} --ip 10.40.0.255"), &["10.40.0.255"]),
        (&format!("{attach} --ip 10.40.0.20"), &["10.40.0.20", "web", "h1"]),
        (&format!("{attach} --ip6 fd00:41::9"), &["fd00:41::9"]),
        (&format!("{attach} --mac 02:00:00:00:00:20"), &["02:00:00:00:00:20"]),
        (&format!("{attach} --ifname a/b"), &["a/b"]),
        (&format!("{attach} --ifname abcdefghijklmnop"), &["abcdefghijklmnop"]),
        (&format!("{attach} --ifname lo"), &["\"lo\""]),
        ("detach nobody", &["nobody"]),
        ("detach web --network nowhere", &["nowhere"]),
        ("resolve nobody --network app", &["nobody"]),
        ("token rm 00000000", &["00000000"]),
        ("init --name other", &["/var/lib/weft"]),
        ("agent --config /nowhere", &["/nowhere"]),
        ("agent --config /dev/zero", &["/dev/zero", "16 MiB"]),
        ("join --token-file /dev/zero", &["/dev/zero", "16 MiB"]),
        ("install --root /run/root --prefix /a%h", &["--prefix"]),
        ("run --network container:web --name x --dns 10.40.0.9 -- true", &["--dns"]),
        (
            "service create x --network app --check http:80 --check-header a:1 --check-header A:2",
            &["more than once"],
        ),
        ("run --network nowhere --name x -- true", &["nowhere"]),
        ("run --network app --name x -- /no/such/command", &["/no/such/command"]),
    ];
    let unreachable: &[(&str, &[&str])] =
        &[("--socket /run/nowhere.sock ps", &["/run/nowhere.sock", "weft agent"])];
    let wrong: Vec<String> = [(2, usage), (1, refusals), (3, unreachable)]
        .into_iter()
        .flat_map(|(code, cases)| cases.iter().map(move |(args, words)| (code, args, words)))
        .filter_map(|(code, args, words)| {
            let refused = host.weft(args).and_then(|ran| ran.refused(code, words));
            refused.err().map(|error| format!("{error:#}"))
        })
        .collect();
    ensure!(
        wrong.is_empty(),
        "{} commands returned the wrong result:\n{}",
        wrong.len(),
        wrong.join("\n")
    );

    host.weft_args(&["network", "create", ""])?.refused(2, &["name"])?;
    ensure!(state(host)? == before, "a rejected command changed the state");
    ensure!(
        free.sh("ls /sys/class/net >/dev/null; ip -o link | wc -l")? == "1",
        "a rejected attach left a link"
    );
    lab.finish();
    Ok(())
}

#[test]
fn invalid_api_fields_are_named_and_change_nothing() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let before = state(host)?;
    let free = host.container("free")?;
    let pid = free.pid();

    let attach =
        |rest: &str| format!(r#"{{"network":"app","name":"x","sandbox":{{"pid":{pid}}}{rest}}}"#);
    let cases: &[(&str, &str, String, &[u16], &str)] = &[
        ("GET", "/v1/nothing", String::new(), &[404], ""),
        ("PUT", "/v1/networks", String::new(), &[405], "method"),
        ("POST", "/v1/networks", "not json".into(), &[400, 422], ""),
        ("POST", "/v1/networks", r#"{"name":"x",}"#.into(), &[400], "invalid request body"),
        ("POST", "/v1/networks", "{}".into(), &[400, 422], "name"),
        ("POST", "/v1/networks", r#"{"name":""}"#.into(), &[400, 422], "name"),
        ("POST", "/v1/networks", r#"{"name":"x","colour":1}"#.into(), &[400, 422], "colour"),
        (
            "POST",
            "/v1/networks",
            r#"{"name":"x","subnets":["10.0.0.0/99"]}"#.into(),
            &[400, 422],
            "10.0.0.0/99",
        ),
        (
            "POST",
            "/v1/networks",
            r#"{"name":"x","subnets":"10.0.0.0/8"}"#.into(),
            &[400, 422],
            "subnets",
        ),
        (
            "POST",
            "/v1/networks",
            r#"{"name":"x","internal":"yes"}"#.into(),
            &[400, 422],
            "internal",
        ),
        (
            "POST",
            "/v1/networks",
            r#"{"name":"x","gateways":["::g"]}"#.into(),
            &[400, 422],
            "gateways",
        ),
        (
            "POST",
            "/v1/networks",
            r#"{"name":"x","options":{"mtu":"9"}}"#.into(),
            &[400, 422],
            "mtu",
        ),
        ("POST", "/v1/networks", r#"{"name":"app"}"#.into(), &[409], "name"),
        ("POST", "/v1/endpoints", "{}".into(), &[400, 422], "network"),
        ("POST", "/v1/endpoints", attach(r#","mac":"ff:ff:ff:ff:ff:ff""#), &[400, 422], "mac"),
        (
            "POST",
            "/v1/endpoints",
            attach(r#","addresses":["10.40.0.1"]"#),
            &[400, 409, 422],
            "10.40.0.1",
        ),
        ("POST", "/v1/endpoints", attach(r#","ifname":"""#), &[400, 422], "ifname"),
        ("POST", "/v1/endpoints", attach(r#","colour":"red""#), &[400, 422], "colour"),
        ("DELETE", "/v1/endpoints/nobody", String::new(), &[404], "nobody"),
        ("DELETE", "/v1/networks/nowhere", String::new(), &[404], "nowhere"),
        ("GET", "/v1/networks/nowhere", String::new(), &[404], "nowhere"),
        ("POST", "/v1/tokens", r#"{"ttl_seconds":0,"uses":1}"#.into(), &[400, 422], "ttl"),
        ("POST", "/v1/tokens", r#"{"ttl_seconds":60,"uses":0}"#.into(), &[400, 422], "uses"),
        ("POST", "/v1/tokens", r#"{"ttl_seconds":-5,"uses":1}"#.into(), &[400, 422], "-5"),
    ];
    let mut wrong = Vec::new();
    for (method, path, body, statuses, word) in cases {
        let answer = api_call(host, method, path, body)?;
        let text = answer.body.to_string();
        let has_error = answer.body.get("error").is_some_and(serde_json::Value::is_string);
        if !statuses.contains(&answer.status) || !has_error || !text.contains(word) {
            wrong.push(format!(
                "{method} {path} {body}: got {} {text}, expected {statuses:?} with {word:?}",
                answer.status
            ));
        }
    }
    ensure!(
        wrong.is_empty(),
        "{} requests got the wrong response:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
    ensure!(state(host)? == before, "a rejected request changed the state");
    lab.finish();
    Ok(())
}

#[test]
fn docker_habits_work() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app")?;
    lab.create_network("db")?;
    let web = host.container("web")?;
    web.attach("app", "--service shop")?;
    web.attach("db", "")?;

    let id = host.weft("ps -q --network app")?.ok()?;
    let found = host.weft_json(&format!("inspect {id} app shop h1"))?;
    let names = [&found[0]["name"], &found[1]["Name"], &found[2]["name"], &found[3]["name"]];
    ensure!(names == ["web", "app", "shop", "h1"] && found[4].is_null(), "{found}");
    ensure!(host.weft_json("inspect web --network db")?[0]["network"] == "db");
    host.weft("inspect --type node web")?.refused(1, &["web", "weft ps"])?;
    let why = host.weft_json("why web --network db")?;
    ensure!(why["answers"][0]["network"] == "db" && why["answers"][1].is_null(), "{why}");

    let policy = host.weft("policy deny --to web --network app")?.ok()?;
    ensure!(host.weft_json("policy ls --network=app")?[0]["name"] == policy);
    host.weft(&format!("policy rm {policy} --network app"))?.ok()?;

    let port = &host.weft_json("publish shop 8080:80/udp")?["published"][0];
    ensure!(port["port"] == 8080 && port["target"] == 80 && port["protocol"] == "udp", "{port}");
    ensure!(host.weft_json("unpublish shop 8080:80/udp")?["published"][0].is_null());

    let version = host.weft_json("version")?;
    ensure!(version["agent"] == version["client"] && version["client"].is_string(), "{version}");
    host.stop_agent(Stop::Gracefully)?;
    ensure!(host.weft_json("version")?["agent"].is_null());
    lab.finish();
    Ok(())
}

#[test]
fn invalid_tokens_cannot_join() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let (first, second, third) = (lab.host(1), lab.host(2), lab.host(3));
    let join = |host: &Host, token: &str| {
        host.weft(&format!("join {token} --name {} --advertise {}", host.name(), host.address()))
    };
    first.weft("init --name h1 --advertise 10.99.0.11")?.ok()?;
    first.start_agent()?;

    let once = first.weft("token create")?.ok()?;
    join(second, &once)?.ok()?;
    join(third, &once)?.refused(1, &["no uses left"])?;
    check_no_join_state(third)?;

    let short = first.weft("token create --ttl 1s")?.ok()?;
    eventually(TIMEOUT, "the one-second token expires", || {
        let listed = first.weft("token ls --format json")?.ok()?;
        ensure!(listed.trim() == "[]", "{listed}");
        Ok(())
    })?;
    join(third, &short)?.refused(1, &["expired"])?;
    check_no_join_state(third)?;

    let removed = first.weft("token create")?.ok()?;
    let listed = first.weft_json("token ls")?;
    let id = listed[0]["id"].as_str().context("the token has no id")?.to_owned();
    first.weft(&format!("token rm {id}"))?.ok()?;
    join(third, &removed)?.refused(1, &[])?;
    check_no_join_state(third)?;

    // A valid token whose issuer is unreachable.
    let token = first.weft("token create")?.ok()?;
    lab.cut(1)?;
    join(third, &token)?.refused(1, &["10.99.0.11"])?;
    // Without a response, the token may already be spent. The join key is kept so that a retry can
    // fetch the certificate.
    let files = third.sh("find /var/lib/weft -type f")?;
    let key = files.strip_prefix("/var/lib/weft/.join-").context(files.clone())?;
    ensure!(
        key.ends_with(".key") && key.lines().count() == 1,
        "expected only the join key after an interrupted join: {files}"
    );
    lab.mend(1)?;

    // The token's checksum detects a changed character before any request is sent.
    let mut forged = token.clone().into_bytes();
    let last = forged.last_mut().context("the token is empty")?;
    *last = if *last == b'A' { b'B' } else { b'A' };
    join(third, &String::from_utf8(forged)?)?.refused(2, &["token"])?;
    ensure!(
        third.sh("find /var/lib/weft -type f")? == files,
        "a corrupted token changed the state directory"
    );

    join(third, &token)?.ok()?;
    let keys = third.sh("find /var/lib/weft -name '.join-*'")?;
    ensure!(keys.is_empty(), "a successful join left {keys}");
    join(third, &token)?.refused(1, &["/var/lib/weft"])?;
    second.start_agent()?;
    third.start_agent()?;
    lab.wait_all_alive(Duration::from_mins(1))?;
    lab.finish();
    Ok(())
}

#[test]
fn duplicate_node_name_is_rejected() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let (first, second) = (lab.host(1), lab.host(2));
    first.weft("init --name twin --advertise 10.99.0.11")?.ok()?;
    first.start_agent()?;
    let token = first.weft("token create")?.ok()?;
    let join = second.weft(&format!("join {token} --name twin --advertise 10.99.0.12"))?;
    join.refused(1, &["twin"])?;
    check_no_join_state(second)?;
    // The rejected join did not consume the token.
    second.weft(&format!("join {token} --name other --advertise 10.99.0.12"))?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn removing_used_network_requires_force() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    let app = lab.create_network("app --subnet 10.40.0.0/24")?;
    let one = lab.host(1).container("c1")?;
    let two = lab.host(2).container("c2")?;
    one.attach("app", "")?;
    two.attach("app", "")?;
    one.reaches("c2", TIMEOUT)?;

    eventually(TIMEOUT, "h3 lists both containers", || {
        let listed = NetworkView::read(lab.host(3), "app")?.endpoints;
        ensure!(listed.len() == 2, "{listed:?}");
        Ok(())
    })?;
    lab.host(3).weft("network rm app")?.refused(1, &["app", "c1", "h1", "c2", "h2", "--force"])?;
    one.reaches("c2", TIMEOUT)?;

    lab.host(3).weft("network rm --force app")?.ok()?;
    for host in lab.hosts() {
        eventually(TIMEOUT, &format!("app is removed from {}", host.name()), || {
            let listed = host.weft_json("network ls")?;
            // Only the predefined networks remain, and they have no id.
            ensure!(!listed.to_string().contains("\"id\""), "{listed}");
            let namespaces = host.sh("ip netns list")?;
            ensure!(!namespaces.contains(&app.namespace()), "{namespaces}");
            let links = host.sh("ip -o link show")?;
            ensure!(links.lines().count() == 2, "expected only lo and eth0: {links}");
            Ok(())
        })?;
    }
    for container in [&one, &two] {
        let links = container.sh("ip -o link show")?;
        ensure!(links.lines().count() == 1, "expected only lo: {links}");
    }

    // The network name can be reused.
    lab.create_network("app --subnet 10.44.0.0/24")?;
    one.attach("app", "")?;
    two.attach("app", "")?;
    one.reaches("c2", TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn subnets_avoid_host_routes_and_dns_servers() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let second = lab.host(2);
    second
        .sh("ip route add 10.50.0.0/16 via 10.99.0.1; ip route add 10.32.0.0/16 via 10.99.0.1")?;
    std::fs::write(second.dir().join("resolv.conf"), "nameserver 10.51.0.53\n")?;
    lab.form_cluster()?;

    let first = lab.host(1);
    let create = |subnet: &str| first.weft(&format!("network create x --subnet {subnet}"));
    create("10.50.3.0/24")?.refused(1, &["10.50.3.0/24", "10.50.0.0/16", "h2"])?;
    create("10.51.0.0/24")?.refused(1, &["10.51.0.0/24", "10.51.0.53", "h2"])?;
    create("10.99.0.0/16")?.refused(1, &["10.99.0.0/16", "10.99.0.0/24"])?;

    let picked = lab.create_network("x")?;
    ensure!(
        !picked.subnets[0].starts_with("10.32."),
        "the chosen subnet overlaps a route of h2: {picked:?}"
    );

    // A VPN later routes the subnet and the rest of the first pool in its own table.
    let app = first.container("app")?;
    app.attach("x", "")?;
    first.sh("ip route add 10.32.0.0/13 via 10.99.0.1 table 52; ip rule add lookup 52")?;
    let finding = eventually(TIMEOUT, "the overlap is reported", || {
        first.finding("subnet-overlap", &["10.32.0.0/13"])
    })?;
    let remedy = finding["remedy"].as_str().and_then(|remedy| remedy.split('`').nth(1));
    first.sh(remedy.context("the remedy has no command")?)?;
    app.detach("x")?;
    let moved = app.attach("x-new", "")?;
    ensure!(moved.ips().all(|ip| ip.to_string().starts_with("10.40.")), "{moved:?}");
    ensure!(first.findings("subnet-overlap")?.is_empty());
    lab.finish();
    Ok(())
}

#[test]
fn graceful_stop_keeps_containers_connected() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let one = lab.host(1).container("c1")?;
    let two = lab.host(2).container("c2")?;
    one.attach("app", "")?;
    let far = two.attach("app", "")?.ip4.context("no IPv4 address")?.to_string();
    one.reaches("c2", TIMEOUT)?;

    lab.host(3).stop_agent(Stop::Gracefully)?;
    eventually(TIMEOUT, "h1 sees that h3 has left", || {
        let states = lab.node_states(1)?;
        ensure!(states.get("h3").is_none_or(|state| state == "left"), "{states:?}");
        Ok(())
    })?;

    lab.host(2).stop_agent(Stop::Gracefully)?;
    holds_for(Duration::from_secs(3), "c2 stays connected without its agent", || {
        one.pings(&far)?;
        two.pings("10.40.0.1")
    })?;
    lab.host(2).start_agent()?;
    lab.host(3).start_agent()?;
    lab.wait_all_alive(TIMEOUT)?;
    one.reaches("c2", TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn metrics_endpoint_serves_core_series() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let web = host.container("web")?;
    web.attach("app", "")?;
    web.resolve("web")?;
    let scrape = "exec 3<>/dev/tcp/127.0.0.1/9480
        printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3";
    let text = host.exec(&["bash", "-ec", scrape])?.ok()?;
    ensure!(text.contains(" 200 "), "{text}");
    for name in [
        "weft_build_info",
        "weft_finding",
        "weft_gossip_nodes",
        "weft_networks",
        "weft_endpoints",
        "weft_reconcile_ops_total",
        "weft_reconcile_drift_total",
        "weft_reconcile_lag_seconds",
        "weft_gossip_bytes_total",
        "weft_gossip_rounds_total",
        "weft_dns_queries_total",
        "weft_ipam_owned_addresses",
        "weft_ipam_free_addresses",
    ] {
        let mut series = text.lines().filter_map(|line| line.split(['{', ' ']).next());
        ensure!(series.any(|found| found == name), "no {name} in {text}");
    }
    lab.finish();
    Ok(())
}

/// Returns a snapshot of the state that a rejected command must leave unchanged.
fn state(host: &Host) -> anyhow::Result<[String; 4]> {
    Ok([
        host.weft("network ls")?.ok()?,
        host.weft("ps")?.ok()?,
        host.weft("token ls")?.ok()?,
        host.sh("ip -o link show | cut -d: -f2; ip netns list | cut -d' ' -f1 | sort")?,
    ])
}

fn check_no_join_state(host: &Host) -> anyhow::Result<()> {
    let files = host.sh("find /var/lib/weft -type f")?;
    ensure!(files.is_empty(), "a rejected join left {files}");
    Ok(())
}

#[test]
fn network_id_works_as_name() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let app = lab.create_network("app --subnet 10.40.0.0/24")?;
    let by_id = NetworkView::read(lab.host(1), &app.id)?;
    ensure!(by_id.vni == app.vni, "{by_id:?}");
    lab.host(1).weft(&format!("network rm {}", app.id))?.ok()?;
    lab.finish();
    Ok(())
}
