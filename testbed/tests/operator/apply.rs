//! `weft apply` and `weft export` against real agents.

use std::{fs, net::TcpListener, thread, time::Duration};

use anyhow::ensure;
use weft_testbed::{Host, Lab, Ran, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

const SHOP: &str = r#"owner = "default"
[network.shop]
encrypted = true
ipv6 = true
icc = false
label-ports = "8000-8099"

[network.shop.service.web]
port = "80:8080"
publish = ["8080:80", "published=8443,target=443,allow-from=192.0.2.0/24"]
check = "http:8080/health"
reset-after = "9s"

[[network.shop.policy]]
action = "allow"
to = "web"
port = [8080, 80]
"#;

fn apply(host: &Host, text: &str, options: &str) -> anyhow::Result<Ran> {
    let file = host.dir().join("weft-objects.toml");
    fs::write(&file, text)?;
    host.weft(&format!("apply -f {} {options}", file.display()))
}

fn export(host: &Host) -> anyhow::Result<String> {
    host.weft("export")?.ok()
}

#[test]
fn export_applies_without_changes_and_prune_spares_other_objects() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.sh("weft network create manual --label a=b
           weft service create db --network manual --vip none --affinity 10m -p 5432
           weft policy deny manual --to db")?;
    h1.container("box")?.attach("manual", "--service implied")?;
    let manual = export(h1)?;
    let planned = apply(h1, SHOP, "--dry-run")?.ok()?;
    ensure!(export(h1)? == manual, "the dry run changed something");
    let applied = apply(h1, SHOP, "")?.ok()?;
    ensure!(applied.lines().count() == 4 && planned.starts_with(&applied), "{planned}\n{applied}");

    let exported = export(h1)?;
    eventually(TIMEOUT, "h2 exports the same", || {
        ensure!(export(h2)? == exported);
        Ok(())
    })?;
    let revisions = || h2.sh("weft service ls --format json | grep '\"revision\"'");
    let before = revisions()?;
    let windows = format!("\u{feff}{}", exported.replace('\n', "\r\n"));
    for text in [SHOP, &exported, &windows] {
        let output = apply(h2, text, "--prune")?.ok()?;
        ensure!(output.trim() == "no changes", "{output}");
    }
    ensure!(revisions()? == before, "a service was rewritten");

    let ownerless = "[network.shop.service.web]\npublish = '8443:443'";
    let refusal = apply(h2, ownerless, "--prune")?.refused(1, &["no owner", "label-ports"])?;
    let open = format!("{}\n{ownerless}", refusal.split('`').nth(1).unwrap_or_default());
    apply(h2, &open, "")?.refused(1, &["action=allow", "--prune"])?;
    apply(h2, &open, "--prune")?.ok()?;
    let output = apply(h2, &open, "--prune")?.ok()?;
    ensure!(output.trim() == "no changes", "{output}");
    apply(h2, "", "--prune")?.refused(1, &["the file has no owner"])?;
    apply(h2, "owner = 'default'", "--prune")?.ok()?;
    ensure!(export(h2)? == manual, "pruning left {}", export(h2)?);

    let edited = "owner = 'default'\n[network.manual]\npolicy = [{ action = 'deny', to = 'db' }]";
    let warnings = |options| anyhow::Ok(apply(h2, edited, options)?.stderr);
    let warned = warnings("--prune --dry-run")?;
    ensure!(warned.contains("service db on manual") && warned.contains("matches no"), "{warned}");
    ensure!(warnings("--prune")? == warned && export(h2)? == manual);
    apply(h2, edited, "--adopt --prune")?.ok()?;
    ensure!(!export(h2)?.contains("service.db"), "{}", export(h2)?);
    apply(h2, "owner = 'default'\n[network.manual]", "--prune")?.ok()?;
    ensure!(!export(h2)?.contains("policy"), "{}", export(h2)?);
    lab.finish();
    Ok(())
}

#[test]
fn file_that_the_agent_refuses_changes_nothing() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    apply(host, &format!("{SHOP}[network.shop.service.old]\npublish = '7000'"), "")?.ok()?;
    let before = export(host)?;
    let _listener = host.inside(|| Ok(TcpListener::bind("0.0.0.0:9000")?))?;
    let text = SHOP.replace("8080:80", "8081:80").replace("[8080, 80]", "81")
        + "[network.new.service.api]\npublish = '9000'";
    for options in ["--prune --dry-run", "--prune"] {
        apply(host, &text, options)?.refused(1, &["nothing was changed", ".toml:18:", "9000"])?;
    }

    let edited_allow = SHOP.replace("[8080, 80]", "81");
    apply(host, &edited_allow, "")?.refused(1, &["service old", "--prune --dry-run"])?;
    apply(host, &edited_allow, "--prune --dry-run")?.ok()?;
    let deny = |ranges: &str| host.weft(&format!("policy deny shop --to-cidr {ranges}"));
    deny("0.0.0.0/0")?.refused(1, &["add ::/0"])?;
    ensure!(export(host)? == before, "{}", export(host)?);

    // The remedies work.
    apply(host, &edited_allow, "--prune")?.ok()?;
    ensure!(export(host)?.matches("action = \"allow\"").count() == 1, "{}", export(host)?);
    deny("0.0.0.0/0,::/0")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn two_hosts_apply_one_file_at_once() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let hosts = [lab.host(1), lab.host(2)];
    for port in 8001..=8003 {
        let text = format!(
            "[network.n{port}]\nservice.web.publish = '{port}'\npolicy = [{{ action = 'deny' }}]"
        );
        thread::scope(|scope| {
            let runs = hosts.map(|host| scope.spawn(|| apply(host, &text, "")?.ok()));
            runs.into_iter().try_for_each(|run| run.join().expect("apply panicked").map(drop))
        })?;
    }
    eventually(TIMEOUT, "both hosts have every declaration", || {
        for host in hosts {
            let exported = export(host)?;
            let counts = ["deny", "publish"].map(|word| exported.matches(word).count());
            ensure!(counts == [3, 3], "{exported}");
        }
        Ok(())
    })?;
    lab.finish();
    Ok(())
}
