//! The paths that are files or data, and the files that each host gets.

use std::fs;

use anyhow::Context as _;
use serde_json::{Value, json};

use super::site::{COMMIT, Fault, IDLE, Site};

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn declarations_decide_what_is_sent_and_what_moves() -> anyhow::Result<()> {
    let site = Site::start(3, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{{IDLE}, volumes: ['./app:/app', './data:/data']}}
"
    ))?;
    site.sh(1, "mkdir -p app/cache data; echo 1 >app/page; touch app/cache/local data/.gitkeep")?;
    site.sh(1, &format!("echo cache >.gitignore; git init -q; {COMMIT}"))?;
    site.deploy("")?.ok()?;

    let refusal = site.deploy("--place web=h2")?.refused(1, &["./app and ./data"])?;
    site.declare(&refusal)?;
    site.deploy("--place web=h2")?.ok()?;
    assert_eq!(site.sh(1, "git diff --name-only")?, "compose.yaml");
    site.sh(2, "test ! -e app/cache")?;

    // An uncommitted edit arrives, whatever the service has written.
    let write = "mkdir app/cache app/uploads; echo own | tee app/cache/a app/uploads/a data/rows";
    site.sh(2, &format!("docker exec -w / shop-web-1 sh -c '{write}'"))?;
    site.sh(1, "echo 2 >app/page")?;
    site.deploy("")?.ok()?;
    assert_eq!(site.sh(2, "docker exec shop-web-1 cat /app/page")?, "2");

    let plan = site.deploy("--place web=h3 --dry-run")?.ok()?;
    assert!(plan.contains("without ./app/uploads/a, which it may have added"), "{plan}");
    assert!(plan.contains("without ./app/cache/a, which Git ignores"), "{plan}");

    site.sh(1, "echo '    - ./app/uploads' >>compose.yaml")?;
    for host in [3, 1] {
        let plan = site.deploy(&format!("--place web=h{host}"))?.ok()?;
        assert!(!plan.contains("may have added"), "{plan}");
        let read = "docker exec shop-web-1 cat /app/page /app/uploads/a /data/rows | xargs";
        assert_eq!(site.sh(host, read)?, "2 own own");
    }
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

    site.deploy("--place wiki=h1,h2")?.refused(1, &["can write ./settings.php,"])?;
    site.sh(1, "sed -i '1i x-weft: {data: [./settings.php]}' compose.yaml")?;
    site.deploy("--place replica=h2 --place primary=h2 --place wiki=h1,h2")?.ok()?;

    site.sh(1, "echo 2 >settings.php")?;
    site.deploy("")?.ok()?;
    assert_eq!(site.sh(2, "cat settings.php")?, "1");

    site.sh(1, "sed -i '1c x-weft: {files: [./settings.php, ./start.sh]}' compose.yaml")?;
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
configs: {{zone: {{content: example}}}}
x-weft: {{files: [./dns.conf]}}"
    ))?;
    site.sh(1, "echo 1 >dns.conf")?;
    site.deploy("--place dns=h1,h2")?.ok()?;
    let starts = || {
        [1, 2].map(|host| site.sh(host, "docker inspect -f '{{.State.StartedAt}}' shop-dns-1").ok())
    };
    let before = starts();

    // On h1, a change to a declared file counts as the operator's.
    site.sh(1, "docker exec shop-dns-1 sh -c 'echo h1 >>/zone'")?;
    site.sh(2, "docker exec shop-dns-1 sh -c 'echo h2 | tee -a /etc/dns.conf /zone'")?;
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
  web: {{{IDLE}, volumes: ['./library:/library']}}
x-weft: {{files: [./library]}}"
    ))?;
    site.sh(1, "mkdir library; echo 1 | tee run.sh library/code library/key")?;
    site.sh(1, &format!("cd library; echo key >.gitignore; git init -q; {COMMIT}"))?;
    site.sh(1, &format!("git init -q; git submodule -q add ./library library; {COMMIT}"))?;
    site.deploy("--place web=h2")?.ok()?;
    site.sh(2, "test -e library/code; test ! -e library/key")?;

    site.sh(1, "echo 2 | tee run.sh library/new")?;
    let plan = site.deploy("")?.ok()?;

    assert!(plan.contains("job may not use") && plan.contains("./run.sh"), "{plan}");
    assert_eq!(site.sh(2, "cat library/new")?, "2");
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
fn clone_replaces_the_original_but_a_copy_does_not() -> anyhow::Result<()> {
    let site = Site::start(3, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{build: web, command: sleep 1d, stop_signal: KILL, environment: [COLOUR]}}
  proxy: {{{IDLE}, volumes: ['./tls:/tls:ro']}}"
    ))?;
    site.sh(1, "mkdir tls web; touch tls/ca; echo FROM weft-test >web/Dockerfile")?;
    site.sh(1, &format!("git init -q; {COMMIT}; echo 1 >tls/key; echo COLOUR=red >.env"))?;
    site.deploy("--place web=h2")?.ok()?;

    site.try_sh(2, "weft compose deploy --force")?.refused(1, &["/var/lib/shop on h1"])?;
    site.sh(2, "test ! -e web; weft compose ps; docker compose up -d --force-recreate")?;

    // The recovery guide restores the project, and fetches the files that Git lacks from a survivor.
    let [original, survivor] = [1, 2].map(|host| site.directory(host).display().to_string());
    let restore = format!("git init -q; git -c safe.directory='*' pull -q {original}/.git");
    site.sh(3, &format!("{restore}; cp {survivor}/.env {survivor}/compose.override* ."))?;
    let move_proxy = || site.try_sh(3, "weft compose deploy --place proxy=h3");
    move_proxy()?.refused(1, &["lacks ./tls/key", "copy that from /var/lib/shop on h1"])?;

    site.sh(3, &format!("cp {original}/tls/key tls"))?;
    let plan = move_proxy()?.ok()?;
    assert!(!plan.contains("will restart"), "{plan}");
    assert_eq!(site.sh(3, "docker exec shop-proxy-1 cat /tls/key")?, "1");

    // The refusal's other remedy turns the copy into a checkout.
    site.sh(2, &format!("cp -r {original}/web .; git init -q; weft compose deploy"))?;
    site.expect_running(&["", "web", "proxy"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn checkout_sends_only_needed_files() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{{IDLE}, volumes: ['./tls:/tls:ro']}}
  db: {{{IDLE}, secrets: [key]}}
secrets: {{key: {{file: ./key}}}}"
    ))?;
    site.sh(1, &format!("echo 1 | tee key manual notes; git init -q; {COMMIT}"))?;
    site.sh(1, r"mkdir tls; echo 1 | tee dump.sql tls/$(printf 'caf\351') >/dev/null")?;

    site.sh(1, "cp .git/index .git/saved; echo damaged >.git/index")?;
    site.deploy("--place web=h2")?.refused(1, &["Git failed"])?;
    site.sh(1, "mv .git/saved .git/index")?;

    let plan = site.deploy("--place web=h2")?.ok()?;
    assert!(plan.contains("h2 will get the untracked ./tls for the first time"), "{plan}");
    site.sh(2, "test -e tls/caf?; test ! -e manual; test ! -e key; test ! -e dump.sql")?;

    // A mount of the whole directory gets the tracked files, and loses the deleted ones.
    site.sh(1, "sed -i 's,./tls:/tls,.:/app,' compose.yaml")?;
    let plan = site.deploy("")?.ok()?;
    assert!(plan.contains("h2 no longer needs ./tls."), "{plan}");
    site.sh(2, "test -e manual; test ! -e key; test ! -e dump.sql")?;

    site.sh(1, "git rm -q manual")?;
    let plan = site.deploy("")?.ok()?;
    assert!(!plan.contains("no longer needs"), "{plan}");
    assert_eq!(site.sh(2, "cat ../weft-deploy/shop/copies/*.removed/manual")?, "1");
    site.sh(2, "test -e tls/caf?; test ! -e manual; test ! -e .weft-removed")?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn directory_without_git_sends_only_needed_files() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(
        "include: ['${PART}.yaml']
services: {web: {build: app, command: sleep 1d, stop_signal: KILL, volumes: ['./site:/site:ro']}}",
    )?;
    site.sh(
        1,
        "mkdir app inner site; echo PART=part >.env; echo 'include: [inner/a.yaml]' >part.yaml",
    )?;
    // Only the included project's own variables name its last file.
    site.sh(1, "cd inner; echo NEXT=b >.env; echo 'include: [$NEXT.yaml]' >a.yaml; echo 'services: {}' >b.yaml")?;
    site.sh(1, "echo FROM weft-test >app/Dockerfile; echo token >app/.dockerignore")?;
    // That many files make the record travel as patches.
    site.sh(1, "echo 1 | tee dump.sql app/token $(seq -f site/%g 300)")?;
    site.deploy("--place web=h2")?.ok()?;
    site.sh(2, "test -e inner/b.yaml; test ! -e app; test ! -e dump.sql")?;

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
    let surplus = "h2 no longer needs ./dump.sql.";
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
