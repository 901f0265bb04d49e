//! The paths that are project files until a service writes them, and deployments from a copy.

use std::fs;

use anyhow::Context as _;
use serde_json::{Value, json};

use super::site::{COMMIT, Fault, IDLE, Site};

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn tracked_path_is_a_project_file_until_its_service_writes_it() -> anyhow::Result<()> {
    let site = Site::start(3, "shop")?;
    site.write_project(&format!(
        r#"services:
  proxy: {{{IDLE}, volumes: ['./acme.json:/acme.json', './html:/html']}}
  cache:
    image: weft-test
    command: sh -c 'trap "echo saved >>/data/dump; exit" TERM; sleep 1d & wait'
    volumes: ['./data:/data']"#
    ))?;
    site.sh(1, &format!("mkdir html data; echo 1 >html/page; echo {{}} >acme.json; touch data/.gitkeep; git init -q; {COMMIT}"))?;
    site.deploy("")?.ok()?;

    site.sh(1, "weft compose deploy --place proxy=h2")?;
    assert_eq!(site.sh(1, "git status --short -uno")?, "");

    // The proxy obtains a certificate, and the operator edits both files without a commit.
    site.sh(2, "docker exec shop-proxy-1 sh -c 'echo certificate >/acme.json'")?;
    site.sh(1, "echo 2 >html/page; echo edited >acme.json")?;
    let plan = site.deploy("")?.ok()?;
    assert!(plan.contains("./acme.json counts as data and differs on h2"), "{plan}");
    site.sh(1, "git checkout acme.json")?;

    for host in [3, 1] {
        site.deploy(&format!("--place proxy=h{host}"))?.ok()?;
        assert_eq!(
            site.sh(host, "docker exec shop-proxy-1 cat /acme.json /html/page")?,
            "certificate\n2"
        );
    }

    // The cache writes only when it stops, so its move needs consent only then.
    site.try_sh(1, "weft compose deploy --place cache=h2")?
        .refused(1, &["written to ./data", "--force"])?;
    site.expect_running(&["cache proxy", "", ""])?;
    site.deploy("")?.ok()?;
    assert_eq!(site.sh(2, "docker exec shop-cache-1 cat /data/dump")?, "saved\nsaved");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn untracked_writable_file_has_a_way_back_to_the_project() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  primary: {{{IDLE}, volumes: ['./start.sh:/start.sh', 'rows:/data']}}
  replica: {{{IDLE}, volumes: ['./start.sh:/start.sh']}}
  wiki: {{{IDLE}, volumes: ['./settings.php:/settings.php']}}
volumes: {{rows: }}"
    ))?;
    site.sh(1, "echo 1 | tee start.sh settings.php; docker compose up -d")?;

    site.deploy("--place replica=h2")?.refused(1, &["did not name primary", "start.sh", ":ro"])?;
    site.deploy("--place replica=h2 --place primary=h2 --place wiki=h1,h2")?.ok()?;

    site.sh(1, "echo 2 >settings.php")?;
    let plan = site.deploy("")?.ok()?;
    assert!(plan.contains("./settings.php counts as data and differs on h2"), "{plan}");

    site.sh(1, r"sed -i -E 's,:/(start.sh|settings.php),:/\1:ro,' compose.yaml")?;
    let refusal = site.deploy("")?.refused(1, &["./start.sh has left this directory"])?;
    let fetch = refusal.split('`').nth(1).context("no command")?;
    site.sh(1, fetch)?;

    site.deploy("--place replica=h1")?.ok()?;
    site.expect_running(&["replica wiki", "primary wiki"])?;
    assert_eq!(site.sh(1, "docker exec shop-replica-1 cat /start.sh")?, "1");
    assert_eq!(site.sh(2, "docker exec shop-wiki-1 cat /settings.php")?, "2");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn own_writes_restart_nothing() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services: {{dns: {{{IDLE}, volumes: ['./dns.conf:/etc/dns.conf'], configs: [zone]}}}}
configs: {{zone: {{content: example}}}}"
    ))?;
    site.sh(1, "echo 1 >dns.conf")?;
    site.deploy("--place dns=h1,h2")?.ok()?;
    let starts = || {
        [1, 2].map(|host| site.sh(host, "docker inspect -f '{{.State.StartedAt}}' shop-dns-1").ok())
    };
    let before = starts();

    for host in [1, 2] {
        site.sh(
            host,
            &format!("docker exec shop-dns-1 sh -c 'echo h{host} | tee -a /etc/dns.conf /zone'"),
        )?;
    }
    let plan = site.deploy("")?.ok()?;

    assert_eq!(starts(), before);
    assert!(plan.contains("h2 keeps its edited ./dns.conf"), "{plan}");
    assert_eq!(site.sh(2, "cat dns.conf")?, "1\nh2");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn uncommitted_edits_are_named_and_a_submodule_keeps_its_secrets() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  job: {{{IDLE}, volumes: ['./run.sh:/run.sh']}}
  web: {{{IDLE}, volumes: ['./html:/html']}}"
    ))?;
    site.sh(1, "mkdir html library; echo 1 | tee run.sh html/page library/code library/key")?;
    site.sh(1, &format!("cd library; echo key >.gitignore; git init -q; {COMMIT}"))?;
    site.sh(1, &format!("git init -q; git submodule -q add ./library library; {COMMIT}"))?;
    site.deploy("--place web=h2")?.ok()?;
    site.sh(2, "test -e library/code; test ! -e library/key")?;

    site.sh(1, "echo 2 | tee run.sh html/new")?;
    let plan = site.deploy("")?.ok()?;

    assert!(plan.contains("job may not use") && plan.contains("./run.sh"), "{plan}");
    assert!(plan.contains("./html counts as data and differs on h2"), "{plan}");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn changed_directory_is_named_until_a_deployment_succeeds() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{{IDLE}, volumes: ['./html:/html:ro']}}
  worker: {{{IDLE}, labels: [release=1]}}"
    ))?;
    site.sh(1, "mkdir html; echo 1 >html/page")?;
    site.deploy("--place web=h2 --place worker=h2")?.ok()?;

    site.sh(1, "echo 2 >html/page; sed -i s/release=1/release=2/ compose.yaml")?;
    site.deploy_with_fault("", Fault { kind: "fail", step: "up on", destination: 2 })?
        .refused(1, &["incomplete"])?;
    assert_eq!(site.sh(2, "cat html/page")?, "2");

    let advice = "web may not use the changes to ./html";
    assert!(site.deploy("")?.ok()?.contains(advice));
    assert!(!site.deploy("")?.ok()?.contains(advice));
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn copy_uses_the_originals_records() -> anyhow::Result<()> {
    let site = Site::start(3, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{build: ., command: sleep 1d, stop_signal: KILL, volumes: ['./start.sh:/start.sh']}}
  worker: {{{IDLE}, volumes: ['./start.sh:/start.sh'], secrets: [key]}}
secrets: {{key: {{file: ./key}}}}"
    ))?;
    site.sh(1, "printf 'FROM weft-test\\nCOPY . /app\\n' >Dockerfile; echo 1 | tee start.sh key built; echo built >.gitignore")?;
    site.sh(1, &format!("echo .git >.dockerignore; git init -q; {COMMIT}"))?;
    site.deploy("--place web=h2")?.refused(1, &["./.dockerignore:\n  key"])?;
    site.sh(1, &format!("echo key >>.dockerignore; {COMMIT}"))?;
    site.deploy("--place web=h2")?.ok()?;
    site.sh(2, "test ! -e key; test ! -e built")?;

    let from_copy = |options| site.try_sh(2, &format!("weft compose deploy {options}"));
    let plan = from_copy("--place web=h2,h3")?.ok()?;
    assert!(!plan.contains("will be built") && !plan.contains("will restart"), "{plan}");
    assert_eq!(site.sh(3, "docker exec shop-web-1 cat /app/built /start.sh")?, "1\n1");

    let original = "run this command in /var/lib/shop on h1";
    from_copy("--place worker=h3")?.refused(1, &["lacks ./key", original])?;
    site.sh(2, "echo ENV A=1 >>Dockerfile")?;
    from_copy("")?.refused(1, &["sources from which web must be built", original])?;
    site.expect_running(&["worker", "web", "web"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn fetched_copy_needs_the_files_that_it_lacks() -> anyhow::Result<()> {
    let site = Site::start(3, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{{IDLE}}}
  proxy: {{{IDLE}, volumes: ['./tls:/tls:ro']}}"
    ))?;
    site.sh(1, &format!("mkdir tls; touch tls/ca; git init -q; {COMMIT}; echo 1 >tls/key"))?;
    site.deploy("--place web=h2,h3")?.ok()?;

    // Without its record, the directory on h3 is like one that the operator has fetched from h2.
    site.sh(3, "rm -r ../weft-deploy/shop")?;
    let move_proxy = || site.try_sh(3, "weft compose deploy --place proxy=h3");
    move_proxy()?.refused(1, &["lacks ./tls/key", "copy that from /var/lib/shop on h1"])?;

    site.sh(3, "echo 1 >tls/key")?;
    move_proxy()?.ok()?;
    assert_eq!(site.sh(3, "docker exec shop-proxy-1 cat /tls/key")?, "1");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn checkout_sends_only_tracked_and_needed_files() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{{IDLE}, volumes: ['./tls:/tls:ro', './crlf:/crlf', './app:/app']}}
  db: {{{IDLE}, secrets: [key]}}
secrets: {{key: {{file: ./key}}}}"
    ))?;
    site.sh(1, r"mkdir crlf app; printf '1\r\n' >crlf/file; echo 1 | tee key manual app/main")?;
    site.sh(1, &format!("echo 'crlf/* text eol=crlf' >.gitattributes; git init -q; {COMMIT}"))?;
    site.sh(1, r"mkdir tls; echo 1 | tee dump.sql app/log tls/$(printf 'caf\351') >/dev/null")?;
    site.deploy("")?.ok()?;

    site.sh(1, "cp .git/index .git/saved; echo damaged >.git/index")?;
    site.deploy("--place web=h1,h2")?.refused(1, &["Git failed"])?;
    site.sh(1, "mv .git/saved .git/index")?;

    let plan = site.deploy("--place web=h1,h2")?.ok()?;
    assert!(plan.contains("h2 will get the untracked ./tls for the first time"), "{plan}");
    assert!(!plan.contains("./crlf"), "{plan}");
    site.sh(2, "test -e manual; test -e tls/caf?; test ! -e key; test ! -e dump.sql")?;

    // The directory with a log has gone to h2 as data.
    site.sh(1, "echo 2 >app/main; rm manual; sed -i 's,:/app,&:ro,' compose.yaml")?;
    let plan = site.deploy("")?.ok()?;
    assert!(!plan.contains("edited") && !plan.contains("first time"), "{plan}");
    assert_eq!(site.sh(2, "docker exec shop-web-1 cat /app/main")?, "2");
    assert_eq!(site.sh(2, "cat ../weft-deploy/shop/copies/*.removed/manual")?, "1");
    site.sh(2, "test ! -e manual; test ! -e .weft-removed")?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn directory_without_git_sends_only_contexts_and_needed_files() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(
        "include: ['${PART}.yaml']
services: {web: {build: app, command: sleep 1d, stop_signal: KILL, volumes: ['./site:/site:ro']}}",
    )?;
    site.sh(1, "mkdir app site; echo PART=part >.env; echo 'services: {}' >part.yaml")?;
    site.sh(1, "echo FROM weft-test >app/Dockerfile; echo token >app/.dockerignore")?;
    // That many files make the record travel as patches.
    site.sh(1, "echo 1 | tee dump.sql app/token $(seq -f site/%g 300)")?;
    site.deploy("--place web=h2")?.ok()?;
    site.sh(
        2,
        "test -e part.yaml; test -e app/Dockerfile; test ! -e app/token; test ! -e dump.sql",
    )?;

    // Neither the size nor the modification time shows these edits.
    let edit =
        |file| format!("cp -p {file} /tmp/$$; echo 2 >{file}; touch -r /tmp/$$ {file}; rm /tmp/$$");
    site.sh(1, &edit("site/1"))?;
    site.sh(2, &edit("site/2"))?;
    let plan = site.deploy("")?.ok()?;
    assert!(plan.contains("h2 keeps its edited ./site/2."), "{plan}");
    assert_eq!(site.sh(2, "cat site/1")?, "2");

    // Release 0.8.0 also sent the dump, and its record has no mark.
    let version = site.sh(2, "echo 1 >dump.sql; sha256sum <dump.sql | cut -c -64")?;
    let path = site.directory(2).with_file_name("weft-deploy/shop/files.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path)?)?;
    record["versions"]["./dump.sql"] = json!([format!("644 file {version}")]);
    record["selective"] = false.into();
    fs::write(&path, record.to_string())?;
    let surplus = "h2 does not need ./dump.sql, which";
    assert!(site.deploy("")?.ok()?.contains(surplus));
    site.sh(1, "rm dump.sql")?;
    assert!(!site.deploy("")?.ok()?.contains("dump.sql"));
    site.sh(2, "test -e dump.sql")?;

    site.sh(2, "echo 'services: {web: [}' >part.yaml")?;
    site.deploy("")?.refused(1, &["h2", "does not load with its edited ./part.yaml"])?;
    site.sh(2, "rm part.yaml; echo A=1 >own.env; echo B=2 >/var/lib/h2.env")?;
    site.sh(2, "sed -i 's|build: app,|& env_file: [own.env, /var/lib/h2.env],|' compose.yaml")?;
    site.deploy("")?.ok()?;
    assert_eq!(site.sh(2, "docker exec shop-web-1 sh -c 'echo $A$B'")?, "12");
    site.lab.finish();
    Ok(())
}
