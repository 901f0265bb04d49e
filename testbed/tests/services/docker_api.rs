//! The read-only, cluster-wide Docker API.

use std::{fs, thread, time::Duration};

use anyhow::ensure;
use serde_json::{Value, json};
use weft_testbed::{Clock, Daemon, Docker, DockerApi, Engine as _, Lab, Podman, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
const DIRECTORY: &str = "/run/weft/docker-api/app";

#[test]
fn api_lists_one_network_across_hosts_and_restarts() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    lab.create_network("app --subnet 10.40.0.0/24 --label token=hidden")?;
    lab.create_network("other --subnet 10.41.0.0/24")?;
    let labels = "--label traefik.enable=true --label token=hidden --label weft.port=8080";
    one.weft("run --network app --name near -d -- sleep 1d")?.ok()?;
    // Within one second, a container counts as newer only than those that its host knows.
    eventually(TIMEOUT, "h2 lists near", || two.sh("weft ps | grep -w near"))?;
    two.weft(&format!("run --network app --network other --name far {labels} -d -- sleep 1d"))?
        .ok()?;
    two.weft(&format!("run --network other --name elsewhere {labels} -d -- sleep 1d"))?.ok()?;
    one.sh(&format!("test ! -e {DIRECTORY}"))?;

    two.weft("network update app --docker-api traefik.")?.ok()?;
    let api = DockerApi::of(one, "app")?;
    lists(&api, &["far", "near"])?;
    one.sh(&format!("mkdir /run/mounted; mount --bind -o ro {DIRECTORY} /run/mounted"))?;
    let far = api.get("/v1.44/containers/far/json")?;
    ensure!(far["Config"]["Labels"] == json!({"traefik.enable": "true"}), "{far}");
    ensure!(far["NetworkSettings"]["Ports"] == json!({"8080/tcp": null}), "{far}");
    for path in ["/containers/json", "/containers/far/json", "/networks", "/networks/app", "/info"]
    {
        let text = api.get(path)?.to_string();
        let leaks =
            ["hidden", "other", "elsewhere", "10.41."].iter().any(|word| text.contains(word));
        ensure!(!leaks, "{path}: {text}");
    }
    checks_requests(&api)?;

    let mut events = api.events()?;
    two.weft("drain far")?.ok()?;
    events.wait_for("die", "far")?;
    ensure!(api.names()? == ["near"]);
    two.weft("drain far --undo")?.ok()?;
    let event = events.wait_for("start", "far")?;
    ensure!(event["Actor"]["ID"] == far["Id"] && !event.to_string().contains("hidden"), "{event}");

    drains_by_traefik_service(&lab, &api)?;

    for (host, how) in [(one, Stop::Killed), (two, Stop::Gracefully)] {
        thread::scope(|scope| {
            let restart = scope.spawn(|| host.stop_agent(how).and_then(|()| host.start_agent()));
            loop {
                let is_last = restart.is_finished();
                let names = eventually(TIMEOUT, "the API responds", || api.names())?;
                ensure!(names == ["far", "near"], "during a restart of {}: {names:?}", host.name());
                if is_last {
                    return restart.join().expect("the restart should not panic");
                }
                weft_testbed::pace(Duration::from_millis(20));
            }
        })?;
    }
    let as_nobody = |directory: &str| {
        let ping = format!("curl -fsS --unix-socket {directory}/docker.sock http://weft/_ping");
        one.sh(&format!("setpriv --reuid 65534 --regid 65534 --clear-groups {ping}"))
    };
    ensure!(as_nobody("/run/mounted")? == "OK" && as_nobody(DIRECTORY).is_err());

    one.weft("network update app --no-docker-api")?.ok()?;
    eventually(TIMEOUT, "the socket is removed", || one.sh("test ! -e /run/mounted/docker.sock"))?;
    one.weft("network update app --docker-api token")?.ok()?;
    eventually(TIMEOUT, "the API serves the new prefix", || {
        let labels = &api.get("/containers/far/json")?["Config"]["Labels"];
        ensure!(*labels == json!({"token": "hidden"}), "{labels}");
        as_nobody("/run/mounted")
    })?;
    lab.finish();
    Ok(())
}

/// The container `far` on h2 has no weft service, and Traefik names its own after it.
fn drains_by_traefik_service(lab: &Lab, api: &DockerApi) -> anyhow::Result<()> {
    let (one, two) = (lab.host(1), lab.host(2));
    two.weft("drain h2 --timeout 1ms")?.refused(4, &["keeps serving far@docker"])?;
    let heir = one.container("heir")?;
    let port = "traefik.http.services.far.loadbalancer.server.port=80";
    let labels = format!("--label traefik.enable=true --label {port}");

    // A replica that appears only for a moment withdraws nothing.
    heir.attach("app", &labels)?;
    lists(&DockerApi::of(two, "app")?, &["heir", "near"])?;
    heir.detach("app")?;
    lists(api, &["far", "near"])?;

    heir.attach("app", &labels)?;
    lists(api, &["heir", "near"])?;
    lists(&DockerApi::of(two, "app")?, &["heir", "near"])?;
    two.weft("drain h2 --timeout 60s")?.ok()?;
    eventually(TIMEOUT, "h2 stores the withdrawal", || {
        two.sh("grep -q weft_withdrawn_ /var/lib/weft/state.json")
    })?;
    one.weft("detach heir")?.ok()?;
    lists(api, &["near"])?;
    two.weft("drain h2 --undo")?.ok()?;
    lists(api, &["far", "near"])
}

fn checks_requests(api: &DockerApi) -> anyhow::Result<()> {
    let list = |filters: Value| {
        let encoded: String =
            filters.to_string().bytes().map(|byte| format!("%{byte:02x}")).collect();
        format!("/containers/json?filters={encoded}")
    };
    for (filters, count) in [
        (json!({"label": ["traefik.enable=true"]}), 1),
        (json!({"label": {"traefik.enable": true}}), 1),
        (json!({"label": ["token=hidden"]}), 0),
        (json!({"name": ["^/far$", "nea"]}), 2),
        (json!({"name": ["^ar", "far."]}), 0),
        (json!({"name": ["^f.r$"]}), 1),
        (json!({"network": ["app"], "status": ["running"]}), 2),
        (json!({"network": ["other"]}), 0),
    ] {
        let found = api.get(&list(filters.clone()))?;
        ensure!(found.as_array().map(Vec::len) == Some(count), "{filters}: {found}");
    }
    for (limit, count) in [(1, 1), (0, 2), (-1, 2)] {
        let found = api.get(&format!("/containers/json?limit={limit}"))?;
        ensure!(found.as_array().map(Vec::len) == Some(count), "limit {limit}: {found}");
        ensure!(found[0]["Names"][0] == "/far", "the newest is not first: {found}");
    }
    let (far, network) = (api.get("/containers/far/json")?, api.get("/networks/app")?);
    let member = &network["Containers"][far["Id"].as_str().unwrap_or_default()];
    let address = far["NetworkSettings"]["Networks"]["app"]["IPAddress"].as_str();
    ensure!(member["IPv4Address"] == format!("{}/24", address.unwrap_or_default()), "{network}");
    for (method, path, status) in [
        ("POST", "/containers/far/stop", 405),
        ("DELETE", "/networks/app", 405),
        ("GET", "/containers/far/logs", 404),
        ("GET", "/containers/elsewhere/json", 404),
        ("GET", "/networks/other", 404),
        ("GET", "/containers/json?filters=%7B", 400),
        ("GET", &list(json!({"ancestor": ["nginx"]})), 400),
        ("GET", &list(json!({"name": ["f.*"]})), 400),
        ("GET", "/containers/json?limit=few", 400),
        ("GET", "/events?since=-1", 400),
    ] {
        let answer = api.call(method, path)?;
        ensure!(
            answer.status == status && answer.body["message"].is_string(),
            "{path}: {answer:?}"
        );
    }
    Ok(())
}

#[test]
fn large_label_sets_arrive_whole_from_docker_and_podman() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24 --docker-api traefik.")?;
    let docker = Docker::start(&lab, 1)?;
    docker.create_network("app")?;
    let conflist = include_str!("../../../deploy/cni/weft.conflist");
    let podman = Podman::start(&lab, 2, &[("app.conflist", conflist)])?;
    podman.install()?;
    let label_file = |name: &str, count: usize| {
        let label = |n| (format!("traefik.notes.number{n}.text"), format!("{n:0200}").into());
        let labels: serde_json::Map<String, Value> = (0..count).map(label).collect();
        let lines =
            labels.iter().map(|(key, value)| format!("{key}={}\n", value.as_str().unwrap_or("")));
        let path = lab.dir().join(name);
        fs::write(&path, lines.collect::<String>())?;
        let options =
            format!("--network app --expose 8080 -e TOKEN=hidden --label-file {}", path.display());
        anyhow::Ok((options, Value::from(labels)))
    };
    let ((large, labels), (huge, _)) = (label_file("large", 500)?, label_file("huge", 1500)?);
    docker.container(
        "whale",
        &format!("{large} --health-cmd /healthy --health-interval 200ms --health-retries 1"),
    )?;
    docker.container("huge", &huge)?;
    podman.container("seal", &large)?;

    let apis = [DockerApi::of(lab.host(1), "app")?, DockerApi::of(lab.host(2), "app")?];
    eventually(TIMEOUT, "the finding appears", || {
        lab.host(1).finding("docker-api", &["huge", "too large"])
    })?;
    has_health(&apis[0], "whale", "unhealthy")?;
    docker.sh("whale", "echo true >/healthy; chmod +x /healthy")?;
    has_health(&apis[1], "whale", "healthy")?;
    for (api, name) in apis.iter().zip(["seal", "whale"]) {
        lists(api, &["seal", "whale"])?;
        let found = api.get(&format!("/containers/{name}/json"))?;
        ensure!(found["Config"]["Labels"] == labels, "the labels of {name} differ");
        ensure!(
            found["Config"]["ExposedPorts"] == json!({"8080/tcp": {}}),
            "{name} lacks its port"
        );
        ensure!(!found.to_string().contains("hidden"), "the environment of {name} is served");
    }
    let endpoints = lab.host(2).weft_json("ps")?.to_string();
    ensure!(endpoints.len() < 3 * 8192, "the endpoint records have {} bytes", endpoints.len());
    docker.sh("whale", "rm /healthy")?;
    has_health(&apis[1], "whale", "unhealthy")?;

    // A proxy finds its own container by the ID that its engine gave it.
    let id = docker.run("inspect -f {{.Id}} whale")?;
    for id in [&id[..], &id[..12]] {
        let own = apis[0].get(&format!("/containers/{id}/json"))?;
        ensure!(own["NetworkSettings"]["Networks"]["app"].is_object(), "{}", own["State"]);
    }
    let created = docker.run("inspect -f {{.Created}} whale")?;
    let served = apis[1].get("/containers/whale/json")?["Created"].to_string();
    ensure!(served.contains(&created[..19]), "created at {created}, served as {served}");

    // A name that is no DNS label keeps its spelling.
    docker.run("rename whale Whale.v1")?;
    lists(&apis[1], &["Whale.v1", "seal"])?;
    ensure!(apis[1].get("/containers/Whale.v1/json")?["Name"] == "/Whale.v1");
    lab.finish();
    Ok(())
}

/// Waits until a container has `health`, and checks that only a healthy one has an address.
fn has_health(api: &DockerApi, name: &str, health: &str) -> anyhow::Result<()> {
    let found = eventually(TIMEOUT, &format!("{name} is {health}"), || {
        let found = api.get(&format!("/containers/{name}/json"))?;
        ensure!(found["State"]["Health"]["Status"] == health, "{}", found["State"]);
        Ok(found)
    })?;
    let networks = &found["NetworkSettings"]["Networks"];
    ensure!(networks["app"].is_object() == (health == "healthy"), "{networks}");
    Ok(())
}

#[test]
fn all_hosts_list_one_side_of_a_disagreement() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let mut clock = Clock::install(&lab)?;
    lab.form_cluster()?;
    lab.create_network("app --docker-api traefik.")?;
    let start = |host: u8, name: &str, rule: &str| {
        let labels = format!(
            "--label traefik.http.routers.shop.rule={rule} \
             --label traefik.http.services.shop.loadbalancer.server.port=80"
        );
        let container = lab.host(host).container(name)?;
        container.attach("app", &labels).map(|_| container)
    };
    let apis = [DockerApi::of(lab.host(1), "app")?, DockerApi::of(lab.host(2), "app")?];
    let all_list = |expected: &[&str]| apis.iter().try_for_each(|api| lists(api, expected));
    let old = start(1, "old", "A")?;
    all_list(&["old"])?;
    let _new = [start(2, "new1", "B")?, start(2, "new2", "B")?];
    all_list(&["new1", "new2"])?;
    ensure!(lab.host(1).findings("label-conflict")?.is_empty(), "a deployment raises a finding");

    clock.advance(Duration::from_secs(125))?;
    eventually(TIMEOUT, "the lasting disagreement is reported", || {
        lab.host(2).finding("label-conflict", &["old on h1", "http.routers.shop"])
    })?;
    old.detach("app")?;
    eventually(TIMEOUT, "the finding clears", || {
        ensure!(lab.host(2).findings("label-conflict")?.is_empty());
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn conflict_between_sites_is_reported() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let mut clock = Clock::install(&lab)?;
    lab.form_cluster()?;
    lab.create_network("app --docker-api traefik.")?;
    let start = |host: u8, site: &str| {
        let labels = format!(
            "--label traefik.http.routers.{site}.middlewares=auth \
             --label traefik.http.middlewares.auth.basicauth.realm={site}"
        );
        let container = lab.host(host).container(site)?;
        container.attach("app", &labels).map(|_| container)
    };
    let [_shop, blog] = [start(1, "shop")?, start(2, "blog")?];
    lists(&DockerApi::of(lab.host(1), "app")?, &["blog", "shop"])?;

    clock.advance(Duration::from_secs(125))?;
    eventually(TIMEOUT, "the conflict is reported", || {
        lab.host(1).finding("label-conflict", &["shop on h1", "blog on h2", "middlewares.auth"])
    })?;
    blog.detach("app")?;
    eventually(TIMEOUT, "the finding clears", || {
        ensure!(lab.host(1).findings("label-conflict")?.is_empty());
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn adding_a_consumer_keeps_the_others() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app --docker-api traefik.")?;
    host.sh("weft network update app --docker-api-add caddy & first=$!
         weft network update app --docker-api-add prometheus.io/; wait $first")?;
    let narrowed = host.weft("network update app --docker-api caddy")?;
    let warning = &narrowed.stderr;
    ensure!(warning.contains("traefik.") && warning.contains("prometheus.io/"), "{narrowed}");
    ensure!(narrowed.code == 0 && !warning.contains("caddy"), "{narrowed}");
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "Prometheus takes 20 s to its first scrape; run `make test-recipes`"]
fn prometheus_scrapes_containers_on_all_hosts() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --docker-api prometheus.io/")?;
    let (host, dir) = (lab.host(1), lab.dir().display());
    fs::write(lab.dir().join("metrics"), "visits 1\n")?;
    for (each, name, scrape) in [(1, "near", true), (2, "far", true), (2, "quiet", false)] {
        let labels = format!("--label prometheus.io/scrape={scrape} --label weft.port=9100");
        let server = format!("busybox httpd -f -p 9100 -h {dir}");
        lab.host(each)
            .weft(&format!("run --network app --name {name} {labels} -d -- {server}"))?
            .ok()?;
    }
    lists(&DockerApi::of(host, "app")?, &["far", "near", "quiet"])?;
    host.sh(&format!("mkdir /run/docker-api; mount --bind -o ro {DIRECTORY} /run/docker-api"))?;
    let config = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/examples/scrape/docker-api.yml");
    let run = format!(
        "exec weft run --network app --name prometheus -p 9090:9090 -- prometheus \
         --config.file {config} --storage.tsdb.path {dir}/data"
    );
    let prometheus = Daemon::start(host, "prometheus", &["sh", "-c", &run])?;
    let query = "curl -fsS --noproxy '*' 'http://127.0.0.1:9090/api/v1/query?query=visits'";
    eventually(3 * TIMEOUT, "Prometheus has scraped both containers", || {
        weft_testbed::pace(Duration::from_millis(500));
        let answer: Value = serde_json::from_str(&host.sh(query)?)?;
        let series = answer["data"]["result"].as_array().into_iter().flatten();
        let mut names: Vec<_> =
            series.filter_map(|one| one["metric"]["container"].as_str()).collect();
        names.sort_unstable();
        ensure!(names == ["far", "near"], "{answer}\n{}", prometheus.log());
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

fn lists(api: &DockerApi, expected: &[&str]) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("the API lists {expected:?}"), || {
        let names = api.names()?;
        ensure!(names == expected, "{names:?}");
        Ok(())
    })
}
