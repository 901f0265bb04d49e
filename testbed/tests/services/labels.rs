//! Services from labels, backend preference and readiness, as an external client sees them.

use std::{
    collections::BTreeSet,
    fs,
    net::{SocketAddr, TcpListener},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{By, Container, Echo, Lab, Stop, api_call, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
const LABELS: &str = "--service web --label weft.publish=8080:7000 --label weft.check=tcp:7000 \
                      --label weft.check.interval=200ms --label weft.check.timeout=30s";

fn backend(lab: &Lab, host: u8, name: &str, options: &str) -> anyhow::Result<(Container, Echo)> {
    let container = lab.host(host).container(name)?;
    let echo = Echo::start(&container, 7000)?;
    container.attach("app", options)?;
    Ok((container, echo))
}

/// Waits until port 8080 of `host` leads to exactly the backends in `expected`.
fn leads_to(lab: &Lab, host: u8, expected: &[&str]) -> anyhow::Result<()> {
    let target = SocketAddr::new(lab.host(host).address(), 8080);
    eventually(TIMEOUT, &format!("{target} leads to {expected:?}"), || {
        let ask = |_| Ok(By::Tcp.ask(&lab.underlay_namespace(), target)?.name);
        let names: BTreeSet<String> = (0..16).map(ask).collect::<anyhow::Result<_>>()?;
        ensure!(names.iter().eq(expected), "{names:?}");
        Ok(())
    })
}

fn readiness(lab: &Lab, host: u8, query: &str, status: u16, reason: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("/v1/ready{query} returns {status}"), || {
        let answer = api_call(lab.host(host), "GET", &format!("/v1/ready{query}"), "")?;
        ensure!(answer.status == status && answer.body.to_string().contains(reason), "{answer:?}");
        Ok(())
    })
}

fn finding(lab: &Lab, host: u8, id: &str, words: &[&str]) -> anyhow::Result<()> {
    eventually(TIMEOUT, id, || lab.host(host).finding(id, words)).map(drop)
}

#[test]
fn labelled_service_lives_as_long_as_its_containers() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app")?;
    let (one, first) = backend(&lab, 1, "one", LABELS)?;
    finding(&lab, 1, "label-ignored", &["web", "--label-ports"])?;
    readiness(&lab, 1, "?port=8080", 503, "not published")?;

    let _listener = lab.host(3).inside(|| Ok(TcpListener::bind("0.0.0.0:8080")?))?;
    lab.host(1).weft("network update app --label-ports 8080-8089")?.ok()?;
    leads_to(&lab, 2, &["one"])?;
    readiness(&lab, 2, "?port=8080", 200, "true")?;
    finding(&lab, 3, "port-taken", &["8080"])?;
    readiness(&lab, 3, "", 503, "another process")?;
    ensure!(lab.host(2).weft("service ls")?.ok()?.contains("labels"));
    lab.host(2).weft("service rm web")?.refused(1, &["container labels"])?;

    // Each command asks before it closes the port as a side effect, and refuses a script.
    let apply = |name: &str, text: &str| {
        let file = lab.dir().join(name);
        fs::write(&file, text).map(|()| format!("apply -f {}", file.display()))
    };
    let declares = apply("declares.toml", "[network.app.service.web]")?;
    lab.host(2).weft("service create db --network app --vip none")?.ok()?;
    for command in [
        declares.as_str(),
        &apply("takes.toml", "[network.app.service.api]\npublish = '8080'")?,
        &apply("narrows.toml", "[network.app]\nlabel-ports = '8081'")?,
        "run --network app --name other -p 8080:80 -- true",
        "service update db --publish-add 8080",
        "service create web --network app",
        "service create api --network app --publish 8080:80",
        "publish api 8080 --network app",
        "network update app --label-ports 8081",
        "network create app --label-ports 8081",
    ] {
        let ran = lab.host(2).weft_on_terminal(command, "n")?;
        ensure!(ran.code == 1 && ran.stdout.contains("port 8080/tcp of service web"), "{ran}");
        lab.host(2).weft(command)?.refused(1, &["port 8080/tcp of service web", "--force"])?;
    }
    let preview = lab.host(2).weft(&format!("{declares} --dry-run"))?;
    ensure!(preview.code == 0 && preview.stderr.contains("would close port 8080"), "{preview}");
    lab.host(2).weft(&format!("{declares} --force"))?.ok()?;
    lab.host(2).weft("service rm web db")?.ok()?;

    // So does a command that would drop or freeze another label. Its remedy repeats the labels.
    let keeps_port = apply("keeps-port.toml", "[network.app.service.web]\npublish = '8080:7000'")?;
    for command in [keeps_port.as_str(), "service create web --network app -p 8080:7000"] {
        lab.host(2).weft(command)?.refused(1, &["ignore weft.check in", "--force"])?;
    }
    let refusal = lab.host(2).weft("publish web 8082:7000")?.refused(1, &["weft.publish"])?;
    lab.host(2).sh(refusal.split('`').nth(1).unwrap_or_default())?;
    let published = lab.host(2).weft("publish web 8083:7000")?;
    ensure!(published.stderr.contains("published *:8083->7000/tcp"), "{published}");
    ensure!(published.ok()?.trim() == "web on app");
    let declared = lab.host(2).weft("service inspect web")?.ok()?;
    ensure!(
        [":8080->", ":8082->", "tcp:7000"].iter().all(|it| declared.contains(it)),
        "{declared}"
    );
    lab.host(2).weft("service rm web")?.ok()?;

    // The port follows a drain to another network, and its undo back.
    lab.create_network("next --label-ports 8080")?;
    let heir = lab.host(1).container("heir")?;
    let _echo = Echo::start(&heir, 7000)?;
    heir.attach("next", LABELS)?;
    finding(&lab, 2, "label-conflict", &["network next", "drain"])?;
    leads_to(&lab, 2, &["one"])?;
    lab.host(1).weft("drain one --timeout 1h")?.ok()?;
    leads_to(&lab, 2, &["heir"])?;
    lab.host(1).weft("drain one --undo")?.ok()?;
    leads_to(&lab, 2, &["one"])?;
    lab.host(2).weft("network update next --label-ports 8081")?.ok()?;
    heir.detach("next")?;

    let (two, _second) = backend(&lab, 2, "two", LABELS)?;
    let late = lab.host(2).container("late")?.attach("app", "--label weft.publish=8080:7000");
    let refusal = late.err().context("another service claimed the port")?;
    ensure!(format!("{refusal:#}").contains("already published by service web"), "{refusal:#}");
    leads_to(&lab, 2, &["one", "two"])?;
    drop(first);
    two.detach("app")?;
    readiness(&lab, 2, "?port=8080", 503, "no ready backend")?;
    finding(&lab, 2, "service-down", &["web"])?;

    one.detach("app")?;
    readiness(&lab, 2, "?port=8080", 503, "not published")?;
    eventually(TIMEOUT, "the port is free", || {
        lab.host(2).inside(|| Ok(TcpListener::bind("0.0.0.0:8080")?))
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn preference_selects_backends_and_fails_over() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --label-ports 8080")?;
    let (one, _echo) =
        backend(&lab, 1, "one", &format!("{LABELS} --label weft.prefer=local -p 9090:7000"))?;
    leads_to(&lab, 2, &["one"])?;
    let _two = backend(&lab, 2, "two", &format!("{LABELS} --label weft.prefer=local"))?;
    leads_to(&lab, 2, &["two"])?;
    leads_to(&lab, 1, &["one"])?;
    let resolves = |name: &str, count: usize| {
        eventually(TIMEOUT, &format!("{name} has {count} addresses"), || {
            let ips = one.resolve(name)?;
            ensure!(ips.len() == count && one.on("app")?.ips().all(|ip| ips.contains(&ip)));
            Ok(())
        })
    };
    resolves("tasks.web", 2)?;
    resolves("web", 1)?;

    // A declared service applies the preference at its VIP.
    lab.host(1).weft("service create db --network app --vip none --prefer local")?.ok()?;
    let remedy = "service update db --network app --vip auto";
    finding(&lab, 1, "option-ignored", &[remedy])?;
    lab.host(1).weft(remedy)?.ok()?;
    ensure!(lab.host(1).findings("option-ignored")?.is_empty());

    // The container's own port must not hold up the drain.
    lab.host(1).weft("drain h1")?.ok()?;
    readiness(&lab, 1, "", 503, "drained")?;
    leads_to(&lab, 1, &["two"])?;
    lab.host(1).weft("drain h1 --undo")?.ok()?;
    readiness(&lab, 1, "", 200, "true")?;
    lab.host(1).sh("curl -fsS http://127.0.0.1:9480/v1/ready?port=9090")?;

    let standby = "service create web --network app -p 8080:7000 --prefer standby --force";
    lab.host(2).weft(standby)?.ok()?;
    leads_to(&lab, 2, &["one"])?;
    leads_to(&lab, 1, &["one"])?;
    ensure!(lab.host(2).weft("service inspect web")?.ok()?.matches("standby").count() == 2);
    lab.host(1).power_off()?;
    leads_to(&lab, 2, &["two"])?;

    // A restarted agent must not fail back to the lost host while it waits for its peers.
    lab.host(2).stop_agent(Stop::Killed)?;
    lab.host(2).start_agent()?;
    readiness(&lab, 2, "?port=8080", 200, "true")?;
    let target = SocketAddr::new(lab.host(2).address(), 8080);
    ensure!(By::Tcp.request_without_loss(&lab.underlay_namespace(), target)?.name == "two");
    lab.finish();
    Ok(())
}

#[test]
fn change_to_undeclared_service_names_a_working_command() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app --label-ports 8080")?;
    let _web =
        backend(&lab, 1, "one", &format!("{LABELS} --label com.docker.compose.project=shop"))?;
    let _db = backend(&lab, 1, "two", "--service db")?;
    let _cache = backend(&lab, 1, "three", "--service cache --label weft.prefer=standby")?;
    leads_to(&lab, 1, &["one"])?;

    for command in ["service rm web.shop", "unpublish web.shop 7000 --network app"] {
        host.weft(command)?.refused(1, &["container labels"])?;
    }

    for service in ["web.shop", "db", "cache"] {
        let update = format!("service update {service} --affinity 10m");
        let error = host.weft(&update)?.refused(1, &["`weft service create"])?;

        host.sh(error.split('`').nth(1).unwrap_or_default())?;
        leads_to(&lab, 1, &["one"])?;
        ensure!(host.weft_json(&update)?["affinity"] == 600);
    }
    lab.finish();
    Ok(())
}
