//! `weft compose ps`, `logs`, `exec`, `restart` and `down`. The SSH user's login prints a banner.

use anyhow::ensure;
use serde_json::{Value, json};
use weft_testbed::eventually;

use super::site::{Fault, IDLE, Site, TIMEOUT};

const TALKER: &str = "image: weft-test, stop_signal: KILL, command: sh -c 'echo hello; mkfifo /say; while true; do cat /say; done'";

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn every_host_can_be_inspected_without_the_lock() -> anyhow::Result<()> {
    let site = start_shop(3)?;
    site.sh(3, "echo 'echo notice >&2' >>/var/lib/ssh-host/home/.bashrc")?;
    site.sh(2, "docker rm -f shop-web-1")?;
    let locked = |command: &str| {
        site.try_sh(1, &format!("flock /var/lib/weft-compose weft compose {command}"))
    };

    let rows: Vec<Value> = serde_json::from_str(&locked("ps --format json")?.ok()?)?;
    let rows = rows
        .iter()
        .map(|row| format!("{} {} {}", row["service"], row["host"], row["state"]).replace('"', ""));
    assert_eq!(
        rows.into_iter().collect::<Vec<_>>(),
        ["db h3 running", "web h1 running", "web h2 missing"]
    );

    let logs = locked("logs db")?;
    assert_eq!((logs.stdout.as_str(), logs.stderr.as_str()), ("h3  db-1  | hello\n", ""));
    let line: Value = serde_json::from_str(&locked("logs db --format json")?.ok()?)?;
    assert_eq!(line, json!({"host": "h3", "line": "db-1  | hello"}));
    locked("logs wen")?.refused(1, &["no service wen"])?;
    for option in ["--tail 0", "--since 2100-01-01T00:00:00Z"] {
        assert_eq!(locked(&format!("logs db {option}"))?.ok()?, "");
    }
    site.try_sh(1, "flock /var/lib/weft-compose timeout 15 weft compose restart")?
        .refused(124, &["waiting for another deployment"])?;

    // A quiet log arrives at once, and its reader ends with the command.
    site.sh(1, "weft compose logs -f >/run/followed 2>&1 & echo $! >/run/follower")?;
    site.sh(3, "docker exec shop-db-1 sh -c 'echo news >/say'")?;
    eventually(TIMEOUT, "the line arrives", || site.sh(1, "grep '^h3 .*| news$' /run/followed"))?;
    site.sh(1, "kill $(cat /run/follower)")?;
    eventually(TIMEOUT, "the readers end", || site.sh(1, "! pgrep -f 'compose.* --follo[w]'"))?;

    let partial = locked("ps --ssh false")?;
    ensure!(
        partial.stdout.contains("shop-web-1") && partial.stdout.contains("unknown"),
        "{partial}"
    );
    partial.refused(1, &["h2 is unreachable", "h3 is unreachable"])?;

    // A deployment reaches only h1 and h3, and a step holds root's lock on h3.
    site.sh(2, "docker compose up -d --no-deps web")?;
    site.sh(2, "nft 'table inet off { chain in { type filter hook input priority 0; tcp dport 22 reject; }; }'")?;
    site.try_sh(1, "echo '# edit' >>compose.yaml; weft compose deploy --force")?;
    site.sh(2, "nft delete table inet off")?;
    site.sh(3, "flock /var/lib/weft-compose/host.env sleep 1d >/dev/null 2>&1 &")?;
    let table = site.sh(1, "timeout 60 weft compose ps")?;
    let image = site.sh(2, "docker image ls -q weft-test")?;
    let marked: Vec<_> = table.lines().filter(|row| row.contains("missed the last")).collect();
    ensure!(matches!(marked[..], [row] if row.contains(" h2 ") && row.contains(&image)), "{table}");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn exec_keeps_its_streams_and_status() -> anyhow::Result<()> {
    let site = start_shop(3)?;
    site.sh(3, "echo 'echo notice >&2' >>/var/lib/ssh-host/home/.bashrc")?;

    site.sh(
        1,
        "head -c 3000000 /dev/urandom >/run/dump
        weft compose exec -T db sh -c 'cat >/data/dump' </run/dump
        weft compose exec db cat /data/dump | cmp - /run/dump",
    )?;
    // A long argument takes a second login, and need not be UTF-8.
    let long = r#"compose exec -T db sh -c 'echo -n "$0"' "$(printf '\351%0100000d' 0)" </dev/null | wc -c"#;
    let length = site.sh(1, &format!("weft {long}"))?;
    ensure!(length.parse::<u32>()? > 100_000, "only {length} bytes have arrived");
    assert_eq!(length, site.sh(3, &format!("docker {long}"))?);

    // This input never ends. At its end, `script` would type a character that terminals echo.
    site.sh(1, "mkfifo /run/keyboard")?;
    let choice = "weft: web has 2 replicas; using replica 1 on h1\n";
    for (service, notice) in [("db", ""), ("web", choice)] {
        let ran = site.try_sh(
            1,
            &format!("weft compose exec -u 7 {service} sh -c 'id -u; echo error >&2; exit 42'"),
        )?;
        assert_eq!((ran.code, ran.stdout.as_str()), (42, "7\n"));
        assert_eq!(ran.stderr, format!("{notice}error\n"));

        let on_terminal = |option| {
            let command = format!("weft compose exec {option} {service} tty");
            site.sh(1, &format!("script -qec '{command}' /dev/null <>/run/keyboard"))
        };
        let terminal = on_terminal("")?;
        let last_line = terminal.lines().last().unwrap_or_default();
        ensure!(last_line.starts_with("/dev/pts/"), "{terminal:?}");
        ensure!(on_terminal("-T").is_err(), "-T has given {service} a terminal");
    }

    for (host, options, expected) in [(1, "", 1), (2, "", 2), (1, "--node h2", 2)] {
        let name = site.sh(host, &format!("weft compose exec {options} web hostname"))?;
        assert_eq!(name, site.sh(expected, "docker exec shop-web-1 hostname")?);
    }
    site.try_sh(1, "weft compose exec --node h2 db true")?
        .refused(1, &["db does not run on h2"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn restart_and_down_reach_every_host_and_keep_the_data() -> anyhow::Result<()> {
    let site = start_shop(2)?;
    site.sh(1, "weft compose exec db touch /data/rows /anonymous/rows")?;

    let fault = Fault { kind: "fail", step: "receive", destination: 1 };
    site.deploy_with_fault("--place db=h1", fault)?.refused(1, &["copying"])?;
    for command in ["restart", "down"] {
        site.try_sh(1, &format!("weft compose {command}"))?
            .refused(1, &["a move is unfinished"])?;
    }
    site.deploy("--place db=h2")?.ok()?;

    let restarted = site.sh(1, "weft compose restart web --format json")?;
    assert_eq!(serde_json::from_str::<Value>(&restarted)?, json!({"restarted": ["web"]}));
    let starts = [1, 2].map(|host| {
        site.sh(host, "date +%s -d $(docker inspect -f '{{.State.StartedAt}}' shop-web-1)")
    });
    let [first, second] = starts.map(|start| start.and_then(|text| Ok(text.parse::<i64>()?)));
    ensure!(
        second? - first? >= 5 + 6,
        "the second replica has not waited for the first, and for its drain"
    );

    site.try_sh(1, "weft compose down -v")?.refused(1, &["--volumes"])?;
    site.try_sh(1, "weft compose down web --ssh false")?.refused(1, &["h2 is unreachable"])?;
    site.expect_running(&["", "db web"])?;

    // The override still has the removed service, so plain Compose rejects the project.
    let removed = site.sh(1, "sed -i /web:/d compose.yaml; weft compose down --format json")?;
    assert_eq!(serde_json::from_str::<Value>(&removed)?["removed"][0], "db");
    for host in [1, 2] {
        assert_eq!(site.sh(host, "docker ps -aq; docker network ls -qf name=shop")?, "");
    }
    site.try_sh(1, "weft compose restart db")?.refused(1, &["no host has a container of db"])?;

    site.deploy("")?.ok()?;
    site.sh(1, "weft compose exec db ls /data/rows /anonymous/rows")?;
    site.lab.finish();
    Ok(())
}

/// Deploys web on h1 and h2, and db on the last host.
fn start_shop(hosts: u8) -> anyhow::Result<Site> {
    let site = Site::start(hosts, "shop")?;
    site.write_project(&format!(
        "services:
  db: {{{TALKER}, volumes: ['data:/data', /anonymous]}}
  web: {{{IDLE}, depends_on: [db]}}
volumes: {{data: }}"
    ))?;
    site.deploy(&format!("--place web=h1,h2 --place db=h{hosts}"))?.ok()?;
    Ok(site)
}
