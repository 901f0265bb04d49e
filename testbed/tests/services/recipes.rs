//! Runs the ingress recipes with real proxies, keepalived and WireGuard.

mod scene;

mod cloudflare;
mod fail2ban;
mod grpc;
mod http3;
mod mariadb;
mod sticky;
mod wildcard;

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Daemon, DockerApi, Host, Lab, Page, Site, Stop, Visitor, current_program, eventually, pace,
};

use crate::{examples::example, tutorial::block_with};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Replaces the replica `$old` by hand, as the guide to health checks describes.
const REPLACE: &str = "docker compose up -d --no-recreate --scale web=2 --wait web
    weft drain $old --stop
    docker rm $old";

#[test]
#[ignore = "needs Traefik and pebble; run `make test-recipes`"]
fn traefik_on_each_host_survives_replacements_restarts_and_power_loss() -> anyhow::Result<()> {
    let site = Site::prepare("ingress")?;
    deploy(&site)?;
    let mut original = BTreeSet::new();
    for host in site.hosts() {
        original.extend(site.wait_for_backends(host, 3)?.into_iter().map(|page| page.backend));
    }
    let visitors = site.hosts().iter().map(|host| site.visit(host));
    let visitors = visitors.collect::<anyhow::Result<Vec<_>>>()?;

    restart_agents(&site, &visitors, Stop::Gracefully)?;
    site.run(1, "sed -i 's/interval: 5s/interval: 4s/' compose.yaml; weft compose deploy")?;
    restart_agents(&site, &visitors, Stop::Killed)?;
    let client = site.outside().address().to_string();
    for visitor in &visitors {
        let pages = pages(visitor, 0)?;
        ensure!(pages.iter().all(|page| page.forwarded_for == client), "{:?}", pages.first());
        ensure!(pages.iter().filter(|page| page.connected).count() == 1, "the client reconnected");
        let latest = backends(&pages[pages.len() - 12..]);
        ensure!(latest.len() == 3 && latest.is_disjoint(&original), "{latest:?}");
    }

    site.lab.host(3).power_off()?;
    pace(Duration::from_secs(10));
    // Skip the request in progress, which started earlier.
    let firsts: Vec<_> = visitors.iter().map(|visitor| visitor.outcomes().len() + 1).collect();
    for ((host, visitor), first) in site.hosts().iter().zip(&visitors).zip(firsts).take(2) {
        let fresh = (0..12).map(|_| site.fetch(host)).collect::<anyhow::Result<Vec<_>>>()?;
        ensure!(backends(&fresh).len() <= 2, "{fresh:?}");
        let names = DockerApi::of(host, "ingress")?.names()?;
        ensure!(names.len() == 4, "{names:?}");
        wait_for_requests(visitor, 50)?;
        ensure!(backends(&pages(visitor, first)?).len() == 2);
    }
    drop(visitors);
    site.finish();
    Ok(())
}

#[test]
#[ignore = "needs Traefik and pebble; run `make test-recipes`"]
fn rolling_label_change_and_its_rollback_fail_no_request() -> anyhow::Result<()> {
    let site = Site::prepare("ingress")?;
    deploy(&site)?;
    site.hosts().iter().try_for_each(|host| site.wait_for_backends(host, 3).map(drop))?;
    let visitors = site.hosts().iter().map(|host| site.visit(host));
    let visitors = visitors.collect::<anyhow::Result<Vec<_>>>()?;
    let old = site.run(1, "cat compose.yaml")?;
    let new = old.replace(
        "middlewares: shop-retry",
        "middlewares: shop-retry,zip\n      traefik.http.middlewares.zip.compress: \"true\"",
    );
    ensure!(new != old, "the example has no middleware");

    // The first release is rolled back after two hosts, when it has just taken over.
    let mut replicas = [1; 3];
    for (file, hosts) in [(&new, &[1, 2][..]), (&old, &[2, 1]), (&new, &[1, 2, 3])] {
        for &index in hosts {
            let replica = &mut replicas[usize::from(index) - 1];
            site.run(index, &format!("cat >compose.yaml <<'END'\n{file}\nEND"))?;
            site.run(index, &format!("old=shop-web-{replica}; {REPLACE}"))?;
            *replica += 1;
        }
    }
    for (host, visitor) in site.hosts().iter().zip(&visitors) {
        wait_for_requests(visitor, 30)?;
        let pages = pages(visitor, 0)?;
        ensure!(backends(&pages[pages.len() - 12..]).len() == 3);
        ensure!(host.findings("label-conflict")?.is_empty());
    }
    drop(visitors);
    site.finish();
    Ok(())
}

#[test]
#[ignore = "needs Traefik and pebble; run `make test-recipes`"]
fn standby_traefik_obtains_a_certificate_after_failover() -> anyhow::Result<()> {
    let site = Site::prepare("standby")?;
    site.run(1, "printf 'TRAEFIK_LOG_%s\\n' LEVEL=DEBUG NOCOLOR=true >>acme.env")?;
    serves_from_host_1(&site, "traefik")?;
    eventually(TIMEOUT, "the next Traefik is idle", || has_no_pending_request(&site, 2))?;
    fails_over(site)
}

/// Checks that a standby Traefik knows all three replicas, and that its certificate requests have
/// ended. While one is pending, a failover does not start another.
fn has_no_pending_request(site: &Site, index: u8) -> anyhow::Result<()> {
    let log = site.run(index, "docker compose logs traefik")?;
    let (_, since) = log.rsplit_once("serverIndex=2").context("a replica is unknown")?;
    let (started, skipped) = ("Domains need ACME certificates", "No ACME certificate generation");
    ensure!(since.contains(started) || since.contains(skipped), "the change is not applied");
    let ended = log.matches("Unable to obtain ACME certificate").count();
    ensure!(ended > 0 && log.matches(started).count() == ended, "a request is pending: {since}");
    Ok(())
}

#[test]
#[ignore = "needs Caddy and pebble; run `make test-recipes`"]
fn standby_caddy_obtains_a_certificate_after_failover() -> anyhow::Result<()> {
    let site = Site::prepare("caddy")?;
    serves_from_host_1(&site, "caddy")?;
    fails_over(site)
}

/// The CA connects to host 3, while the active proxy is the oldest one, on host 1.
fn serves_from_host_1(site: &Site, proxy: &str) -> anyhow::Result<()> {
    site.point_name_at(site.lab.host(3))?;

    // Add the proxies one by one, so that they take over in the order of their hosts.
    for (index, command) in Site::commands("ingress.md", 0)? {
        site.run(index, &command.replace("traefik=h1,h2,h3", &format!("{proxy}=h1")))?;
    }
    for hosts in ["h1,h2", "h1,h2,h3"] {
        site.run(1, &format!("weft compose deploy --place {proxy}={hosts}"))?;
    }

    let client = site.outside().address().to_string();
    for host in site.hosts() {
        let pages = site.wait_for_backends(host, 3)?;
        ensure!(pages.iter().all(|page| page.forwarded_for == client), "{pages:?}");
    }
    Ok(())
}

fn fails_over(site: Site) -> anyhow::Result<()> {
    site.lab.host(1).power_off()?;
    for host in &site.hosts()[1..] {
        site.wait_for_backends(host, 2)?;
    }
    site.finish();
    Ok(())
}

#[test]
#[ignore = "needs Traefik; run `make test-recipes`"]
fn traefik_with_files_balances_and_follows_a_drain() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("appnet")?;
    host.weft("service create web --network appnet --port 80")?.ok()?;
    for name in ["one", "two"] {
        // This server keeps connections open.
        let server = format!("python3 -m http.server -p HTTP/1.1 -d {} 80", web_root(&lab, name)?);
        host.weft(&format!("run --network appnet --name {name} --service web -d -- {server}"))?
            .ok()?;
    }
    let (dir, traefik) = (example("traefik"), current_program("bin/traefik")?);
    host.sh(&format!(
        "cd {}; weft run --network appnet --name proxy -p 8082:8082 -d -- {traefik} --configFile=traefik.yml",
        dir.display()
    ))?;
    let spread =
        || (0..20).map(|_| get(host, "127.0.0.1:8082")).collect::<anyhow::Result<BTreeSet<_>>>();
    eventually(TIMEOUT, "both backends respond", || {
        ensure!(spread()?.len() == 2, "one backend gets all requests");
        Ok(())
    })?;
    host.weft("drain one")?.ok()?;
    ensure!(spread()? == ["two".to_owned()].into());
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs keepalived; run `make test-recipes`"]
fn keepalived_address_leaves_a_drained_or_failed_host() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(4).build()?;
    lab.form_cluster_of(3)?;
    let (hosts, outside, address) = (&lab.hosts()[..3], lab.host(4), "10.99.0.100");
    lab.host(1).weft("network create appnet")?.ok()?;
    let config = fs::read_to_string(example("keepalived/keepalived.conf"))?;
    let path = lab.dir().join("keepalived.conf").display().to_string();
    fs::write(&path, config.replace("192.0.2.100", address))?;
    let mut daemons = Vec::new();
    for host in hosts {
        let server = format!("busybox httpd -f -p 80 -h {}", web_root(&lab, host.name())?);
        let run =
            format!("run --network appnet --name web-{} --service web -d -- {server}", host.name());
        eventually(TIMEOUT, &run, || host.weft(&run)?.ok())?;
        daemons.push(Daemon::start(host, "keepalived", &["keepalived", "-nl", "-f", &path])?);
    }
    lab.host(1).weft("publish web 80 --port 443")?.ok()?;
    let serving_except = |excluded: &[&str]| {
        let found = eventually(TIMEOUT, "one host serves the address", || {
            pace(Duration::from_millis(200));
            let holds =
                |host: &&_| Host::sh(host, "ip -o address").is_ok_and(|all| all.contains(address));
            let holders: Vec<&Host> = hosts.iter().map(AsRef::as_ref).filter(holds).collect();
            let [holder] = holders[..] else { anyhow::bail!("{} hosts have it", holders.len()) };
            ensure!(!excluded.contains(&holder.name()), "{} has it", holder.name());
            get(outside, &format!("{address}:443")).map(|_| holder)
        });
        found.with_context(|| daemons.iter().map(Daemon::log).collect::<String>())
    };
    let first = serving_except(&[])?;
    first.weft(&format!("drain {}", first.name()))?.ok()?;
    let second = serving_except(&[first.name()])?;
    second.power_off()?;
    serving_except(&[first.name(), second.name()])?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs WireGuard; run `make test-recipes`"]
fn laptop_reaches_containers_through_wireguard() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    lab.form_cluster_of(2)?;
    let (host, laptop, dir) = (lab.host(1), lab.host(3), lab.dir().display());
    host.weft("network create appnet --subnet 10.32.0.0/20")?.ok()?;
    let run = format!(
        "run --network appnet --name web -d -- busybox httpd -f -h {}",
        web_root(&lab, "web")?
    );
    eventually(TIMEOUT, &run, || lab.host(2).weft(&run)?.ok())?;
    let mut values = vec![("HOST_ADDRESS".to_owned(), host.address().to_string())];
    for side in ["SERVER", "LAPTOP"] {
        let private = host.sh("wg genkey")?;
        values
            .push((format!("{side}_PUBLIC_KEY"), host.sh(&format!("echo {private} | wg pubkey"))?));
        values.push((format!("{side}_PRIVATE_KEY"), private));
    }
    // A lab machine has no resolvconf, so set the DNS server by hand.
    values.push(("DNS = NETWORK_GATEWAY".to_owned(), String::new()));
    values.push(("NETWORK_SUBNET".to_owned(), "10.32.0.0/20".to_owned()));
    fs::write(laptop.dir().join("resolv.conf"), "nameserver 10.32.0.1\n")?;
    for name in ["wg0.conf", "laptop.conf"] {
        let template = fs::read_to_string(example("wireguard").join(name))?;
        let text = values.iter().fold(template, |text, (word, value)| text.replace(word, value));
        fs::write(lab.dir().join(name), text)?;
    }
    for (index, command) in block_with("guides/outside-access.md", "wg-quick")?.commands() {
        lab.host(index).sh(&format!("cd {dir}; {command}"))?;
    }
    laptop.sh(&format!(
        "cd {dir}; wg-quick up ./laptop.conf >laptop.log 2>&1 || {{ cat laptop.log; false; }}"
    ))?;
    let page =
        eventually(TIMEOUT, "the laptop gets a page", || get(laptop, "web.appnet.weft.internal"))?;
    ensure!(page == "web", "{page}");
    host.weft("policy deny appnet --from vpn")?.ok()?;
    eventually(TIMEOUT, "the policy applies to the laptop", || {
        get(laptop, "web.appnet.weft.internal").err().context("the request succeeds")
    })?;
    lab.finish();
    Ok(())
}

fn deploy(site: &Site) -> anyhow::Result<()> {
    let block = block_with("guides/ingress.md", "weft compose deploy")?;
    let printed = block.commands().into_iter().map(|(index, command)| site.run(index, &command));
    block.check_output(&printed.collect::<anyhow::Result<Vec<_>>>()?.join("\n"))
}

/// Restarts one agent after the other, and lets each Traefik read the restarted API.
fn restart_agents(site: &Site, visitors: &[Visitor], how: Stop) -> anyhow::Result<()> {
    for (host, visitor) in site.hosts().iter().zip(visitors) {
        wait_for_requests(visitor, 10)?;
        host.stop_agent(how)?;
        host.start_agent()?;
        let api = DockerApi::of(host, "ingress")?;
        let names = eventually(TIMEOUT, "the API responds", || api.names())?;
        ensure!(names.len() == 6, "{names:?}");
        wait_for_requests(visitor, 30)?;
    }
    Ok(())
}

fn wait_for_requests(visitor: &Visitor, count: usize) -> anyhow::Result<()> {
    let wanted = visitor.outcomes().len() + count;
    eventually(TIMEOUT, &format!("{count} more requests have finished"), || {
        pace(Duration::from_millis(200));
        ensure!(visitor.outcomes().len() >= wanted, "too few requests");
        Ok(())
    })
}

/// Returns the pages from request number `first` on. Fails if one of those requests failed.
fn pages(visitor: &Visitor, first: usize) -> anyhow::Result<Vec<Page>> {
    let outcomes = visitor.outcomes().into_iter().enumerate().skip(first);
    outcomes.map(|(n, outcome)| outcome.with_context(|| format!("request {n}"))).collect()
}

fn backends(pages: &[Page]) -> BTreeSet<String> {
    pages.iter().map(|page| page.backend.clone()).collect()
}

/// Creates a directory whose index page is `name`.
fn web_root(lab: &Lab, name: &str) -> anyhow::Result<String> {
    let dir = lab.dir().join(format!("www-{name}"));
    fs::create_dir(&dir)?;
    fs::write(dir.join("index.html"), name)?;
    Ok(dir.display().to_string())
}

fn get(from: &Host, authority: &str) -> anyhow::Result<String> {
    from.sh(&format!("curl -fsS --noproxy '*' -m 3 http://{authority}/"))
}
