//! Placements and edits that would do harm, and what a deployment says about them.

use anyhow::ensure;
use weft_testbed::{Link, eventually};

use super::site::{IDLE, Site, TIMEOUT, command_in};

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn service_never_starts_without_its_data_unasked() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let write = |mounts: &str| {
        site.write_project(&format!(
            "services: {{db: {{{IDLE}, volumes: [{mounts}]}}}}\nvolumes: {{data: , other: }}"
        ))
    };
    let unforced = |options: &str| site.try_sh(1, &format!("weft compose deploy {options}"));

    // The project starts with admin's home, and root then deploys it.
    let home = "/var/lib/ssh-host/home";
    write("'~/rows:/data'")?;
    let as_admin = format!("export HOME={home}");
    site.sh(
        1,
        &format!("{as_admin}; docker compose up -d; docker exec shop-db-1 touch /data/first"),
    )?;
    for _ in ["with a container", "without one"] {
        site.try_sh(1, "HOME=/run weft compose deploy --force")?
            .refused(1, &[&format!("write {home}/rows")])?;
        site.sh(1, "docker compose down")?;
    }

    // An edit that replaces a filled mount with an empty one.
    write(&format!("'{home}/rows:/data', /anonymous, 'data:/named'"))?;
    unforced("")?.ok()?;
    site.sh(1, "docker exec shop-db-1 touch /anonymous/rows /named/rows")?;
    for (mounts, left) in [
        ("'./rows:/data', /anonymous, 'data:/named'".to_owned(), format!("{home}/rows")),
        (format!("'{home}/rows:/data', 'other:/anonymous', 'data:/named'"), "the volume".into()),
        (format!("'{home}/rows:/data', /anonymous"), "the volume shop_data".into()),
    ] {
        write(&mounts)?;
        let ran = unforced("")?;
        ensure!(ran.stdout.contains(&format!("without its data in {left}")), "{ran}");
        ran.refused(1, &["--force"])?;
    }

    // The same without a container, after a rename and after a `down`.
    write(&format!("'{home}/rows:/data', /anonymous, 'data:/named'"))?;
    site.sh(1, "sed -i s/db:/store:/ compose.yaml")?;
    unforced("--remove-orphans")?.refused(1, &["--force"])?;
    write(&format!("'{home}/rows:/data', /anonymous, 'other:/named'"))?;
    site.sh(1, "weft compose down")?;
    let ran = unforced("")?;
    ensure!(ran.stdout.contains("no service will use the data in shop_data"), "{ran}");
    ran.refused(1, &["--force"])?;

    // Data beside Docker's own moves, and a path that weft does not copy is named.
    write("'/var/lib/docker/own:/data', '/var/lib/media:/media:ro'")?;
    site.deploy("")?.ok()?;
    site.sh(1, "docker exec shop-db-1 touch /data/rows; touch /var/lib/media/film")?;
    let plan = site.deploy("--place db=h2")?.ok()?;
    ensure!(plan.contains("db mounts /var/lib/media, which h1 has, but h2 lacks"), "{plan}");
    site.sh(2, "docker exec shop-db-1 ls /data/rows")?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn new_image_never_drops_a_volume_unasked() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let unforced = || site.try_sh(1, "weft compose deploy 2>&1");
    let declare = |path: &str| {
        site.sh(
            1,
            &format!(r"mkdir -p db; printf 'FROM weft-test\nVOLUME {path}\n' >db/Dockerfile"),
        )
    };
    let write = |settings: &str| {
        site.write_project(&format!(
            "services: {{db: {{command: sleep 1d, stop_signal: KILL, {settings}}}}}"
        ))
    };
    let expect_refusal = || -> anyhow::Result<()> {
        let ran = unforced()?;
        ensure!(ran.stdout.contains("db will start without its data in /data/17 on h1"), "{ran}");
        ensure!(ran.stdout.contains("--force") && ran.ok().is_err(), "it has not refused");
        Ok(())
    };

    declare("/data/17")?;
    write("build: db")?;
    unforced()?.ok()?;
    let container = site.sh(1, "docker exec shop-db-1 touch /data/17/rows; docker ps -q")?;

    // Only the build reveals the new path.
    declare("/data")?;
    expect_refusal()?;
    site.deploy("--place db=h2")?.refused(1, &["cannot move the data in /data/17"])?;
    assert_eq!(site.sh(1, "docker ps -q")?, container);

    // The plan knows an existing image, with a container or without one.
    write("image: weft-test")?;
    site.deploy("--place db=h1 --dry-run | grep 'without its data'")?.ok()?;
    write("build: db")?;
    declare("/data/17")?;
    site.deploy("--place db=h1")?.ok()?;
    write("image: weft-test")?;
    site.sh(1, "weft compose down")?;
    expect_refusal()?;

    declare("/data")?;
    write("build: db, volumes: [/data/17]")?;
    unforced()?.ok()?;
    site.sh(1, "docker exec shop-db-1 ls /data/17/rows")?;

    // One consent is enough.
    write("build: db")?;
    expect_refusal()?;
    site.deploy("")?.ok()?;
    site.sh(1, "weft compose down")?;
    unforced()?.ok()?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn leaving_a_bridge_opens_and_closes_no_port_unasked() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let write = |web_network: &str, default_network: &str| {
        let server = "image: weft-test, command: httpd -f -h /etc, stop_signal: KILL";
        site.write_project(&format!(
            "services:
  db: {{{server}, ports: ['5432:80']}}
  web: {{{server}, ports: ['0.0.0.0:8080:80'], networks: [{web_network}]}}
networks: {{default: {{{default_network}}}, edge: {{external: true}}}}"
        ))
    };
    let deploy = || site.try_sh(1, "weft compose deploy --place web=h2");
    let expect_risk = |words: &str| -> anyhow::Result<()> {
        let ran = deploy()?;
        ensure!(ran.stdout.contains(words), "{ran}");
        ran.refused(1, &["--force"]).map(drop)
    };
    let visit = |address: &str| {
        let url = format!("http://{address}:5432/hosts");
        site.lab.underlay_sh(&format!("curl --noproxy '*' -fsS -m 3 '{url}'"))
    };
    let address = site.lab.host(1).address().to_string();

    write("edge", "")?;
    site.sh(1, "docker network create edge; docker compose up -d")?;
    eventually(TIMEOUT, "the port is open", || visit(&address))?;

    // A rule for Docker's addresses keeps the port closed, until it names the port instead.
    let by_subnet = "-d 172.16.0.0/12 -m conntrack --ctstate NEW -j DROP";
    site.sh(1, &format!("iptables -I DOCKER-USER {by_subnet}"))?;
    expect_risk("of the bridge shop_default (chain DOCKER-USER")?;
    let by_port = "-p tcp -m conntrack --ctorigdstport 5432 -j DROP";
    site.sh(1, &format!("iptables -R DOCKER-USER 1 {by_port}"))?;

    site.sh(1, "ip address add 2001:db8::11/64 dev eth0 nodad")?;
    site.lab.underlay_sh("ip address add 2001:db8::1/64 dev br0 nodad")?;
    eventually(TIMEOUT, "Docker's proxy serves IPv6", || visit("[2001:db8::11]"))?;
    expect_risk("the ports of db will refuse IPv6 visitors")?;

    write("edge", "enable_ipv6: true")?;
    deploy()?.ok()?;
    eventually(TIMEOUT, "weft serves IPv6", || visit("[2001:db8::11]"))?;
    ensure!(visit(&address).is_err(), "the firewall has missed the port");

    // An edit can leave a bridge too. On h2, a user who is not root reads the firewall.
    site.sh(2, "iptables -I DOCKER-USER -o br-+ -m conntrack --ctstate NEW -j DROP")?;
    deploy()?.ok()?;
    write("default", "enable_ipv6: true")?;
    expect_risk(
        "A firewall rule on h2 drops traffic by the subnet or interface of the bridge edge",
    )?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn impossible_placement_stops_nothing() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let address = site.lab.host(1).address();
    site.write_project(&format!(
        "services:
  admin: {{{IDLE}, ports: ['{address}:8001:80']}}
  db: {{{IDLE}, volumes: ['data:/data']}}
  site: {{{IDLE}, networks: [proxy]}}
  web: {{{IDLE}, ports: ['8002:80']}}
volumes: {{data: }}
networks: {{proxy: {{external: true}}}}"
    ))?;
    site.sh(1, "docker network create proxy; docker run -d --name nginx --network proxy weft-test sleep 1d")?;
    site.deploy("")?.ok()?;
    let containers = site.sh(1, "docker ps -q")?;

    site.deploy("--place admin=h2")?
        .refused(1, &[&format!("{address}, which h2 does not have")])?;
    site.deploy("--place web=h2 --ssh false")?
        .refused(1, &["cannot move web", "h2 is unreachable"])?;
    site.sh(2, "docker run -d --name squatter -p 8002:80 weft-test sleep 1d")?;
    site.deploy("--place web=h2")?.refused(1, &["squatter has the port 8002/tcp"])?;

    let cut = site.try_sh(1, "weft compose deploy --place site=h2")?;
    ensure!(cut.stdout.contains("site will lose its connection to nginx on h1"), "{cut}");
    cut.refused(1, &["--force"])?;

    site.sh(2, "docker rm -f squatter; mount -t tmpfs tmpfs /etc/docker")?;
    site.dockers[1].stop_daemon("TERM")?;
    site.sh(
        2,
        "echo admin:700000:65536 >/run/ids; chmod 755 /var/lib
        for file in subuid subgid; do mount --bind /run/ids /etc/$file; done
        { cat /etc/group; echo admin:x:4321:; } >/run/group; mount --bind /run/group /etc/group",
    )?;
    site.dockers[1].start_daemon(&["--userns-remap=admin", "--group=admin"])?;
    eventually(TIMEOUT, "the agent has found Docker again", || {
        site.deploy("--place db=h2")?.refused(1, &["userns-remap"])
    })?;

    site.sh(1, "sed -i 's/web: {/&deploy: {replicas: 2, update_config: {order: start-first}}, /' compose.yaml")?;
    site.deploy("")?
        .refused(1, &["deploy.update_config", "only one can have the port 8002/tcp"])?;

    assert_eq!(site.sh(1, "docker ps -q")?, containers);
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn move_says_what_went_wrong() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let only_on_h1 = "image: weft-test, command: sh -c 'test -e /host/h1 && exec sleep 1d'";
    let host_files = "'/var/lib/names:/host:ro'";
    site.write_project(&format!(
        "services:
  db: {{{only_on_h1}, stop_grace_period: 1s, volumes: ['data:/data', {host_files}]}}
  web: {{{only_on_h1}, stop_signal: KILL, volumes: [{host_files}]}}
volumes: {{data: }}"
    ))?;
    site.sh(1, "mkdir /var/lib/names; touch /var/lib/names/h1")?;
    site.deploy("")?.ok()?;
    let volume = "/var/lib/docker/volumes/shop_data/_data";
    site.sh(1, &format!("cd {volume}; mknod whiteout c 0 0; mkdir layer; setfattr -n trusted.overlay.opaque -v y layer"))?;

    // A service without data keeps running until its successor works.
    let refusal = site.deploy("--place web=h2")?.refused(1, &["h1: runs db and web"])?;
    site.sh(1, &command_in(&refusal, "to move web back")?)?;

    site.deploy("--place db=h2")?.refused(1, &["Docker has killed db", "stop_grace_period"])?;
    site.sh(
        2,
        &format!("cd {volume}; test -c whiteout; getfattr -n trusted.overlay.opaque layer"),
    )?;
    let refusal = site.deploy("")?.refused(1, &["shop-db-1 has exited"])?;
    site.sh(1, &(command_in(&refusal, "to move db back")? + " --force"))?;

    site.expect_running(&["db web", ""])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn hosts_behind_a_relay_get_an_encrypted_network() -> anyhow::Result<()> {
    let site = Site::start(3, "shop")?;
    site.lab.set_link(2, 3, Link::default().down())?;
    site.sh(1, "weft network create plain --docker")?;
    site.write_project(&format!(
        "services:
  db: {{{IDLE}, networks: [default, plain]}}
  web: {{{IDLE}, networks: [default, plain]}}
networks: {{plain: {{external: true}}}}"
    ))?;

    let plan = site.deploy("--place db=h2 --place web=h3")?.ok()?;
    ensure!(plan.contains("Network shop_default is encrypted."), "{plan}");
    eventually(TIMEOUT, "the status advises encryption", || {
        site.sh(1, "weft status --all | grep -e --encrypted")
    })?;

    site.sh(1, &command_in(&plan, "weft network update plain")?)?;
    for name in ["db.shop_default", "db.plain"] {
        eventually(TIMEOUT, name, || {
            site.sh(3, &format!("docker exec shop-web-1 ping -c 1 -W 2 {name}"))
        })?;
    }
    site.lab.finish();
    Ok(())
}
