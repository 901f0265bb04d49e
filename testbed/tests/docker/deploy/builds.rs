//! Builds in the project's directory, and the files that their contexts must not carry elsewhere.

use std::{collections::BTreeSet, fs};

use anyhow::Context as _;

use super::site::{COMMIT, IDLE, Site, Store};

const BUILT: &str = "command: sleep 1d, stop_signal: KILL";
const IGNORE_CASES: &str =
    include_str!("../../../../agent/compose/src/deploy/observe/recipes/dockerignore/cases.txt");

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn mounted_context_is_built_and_its_data_stays() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{build: app, {BUILT}, volumes: ['./app:/app']}}
  report: {{build: app, {BUILT}}}
  db: {{{IDLE}, secrets: [key]}}
secrets: {{key: {{file: app/db.key}}}}"
    ))?;
    site.sh(
        1,
        &format!(
            r"mkdir app; printf 'FROM weft-test\nCOPY . /built\n' >app/Dockerfile; echo 1 >app/main
            printf '*.log\n*.key\n' >.gitignore; git init -q; {COMMIT}
            echo secret >app/db.key; echo visit >'app/web [1].log'"
        ),
    )?;
    let report = |host| site.sh(host, "docker exec shop-report-1 sh -c 'cd /built; cat main; ls'");

    // An image for this host has what `docker compose build` would put in it.
    site.deploy("--place db=h1")?.ok()?;
    assert_eq!(report(1)?, "1\nDockerfile\ndb.key\nmain\nweb [1].log");

    site.sh(1, "echo visit | tee -a app/*.log app/new.log")?;
    let plan = site.deploy("")?.ok()?;
    assert!(!plan.contains("will be built"), "{plan}");

    let refusal = site.deploy("--place report=h2")?;
    let lines: Vec<_> = refusal.stderr.lines().filter_map(|line| line.strip_prefix("  ")).collect();
    fs::write(site.directory(1).join("app/.dockerignore"), lines.join("\n"))?;
    refusal.refused(1, &["app/.dockerignore", "db.key", "new.log"])?;

    site.deploy("--place report=h2")?.ok()?;
    assert_eq!(report(2)?, "1\nDockerfile\nmain");

    // Until Git has an edit, the service may have made it.
    site.sh(1, "echo 2 >app/main")?;
    site.deploy("")?.refused(1, &["git add"])?;
    site.sh(1, COMMIT)?;
    site.deploy("")?.ok()?;
    assert_eq!(report(2)?, "2\nDockerfile\nmain");

    site.sh(1, "docker stop shop-db-1")?;
    site.deploy("--place web=h2")?.refused(1, &["can write ./app"])?;
    site.sh(1, "sed -i '1i x-weft: {data: [./app]}' compose.yaml")?;
    site.deploy("--place web=h2")?.refused(1, &["./app", "sources", ":ro"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn failed_build_moves_no_tag() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  api: {{build: {{context: ., tags: [extra], platforms: [linux/amd64, linux/arm64]}}, image: 'api:1', pull_policy: never, {BUILT}}}
  worker: {{build: {{context: worker, args: {{TAG: 1}}}}, {BUILT}}}
  foreign: {{build: {{context: foreign, secrets: [key]}}, platform: linux/arm64, {BUILT}}}
secrets: {{key: {{environment: KEY}}}}"
    ))?;
    // The foreign image has this architecture's programs, so it runs without an emulator.
    site.sh(
        1,
        r"mkdir worker foreign; echo 1 >main; echo KEY=k >.env; echo worker >.dockerignore
        printf 'FROM weft-test\nCOPY main /\n' >Dockerfile
        printf 'ARG TAG\nFROM api:${TAG}\n' >worker/Dockerfile
        printf 'FROM --platform=$BUILDPLATFORM weft-test AS programs\nFROM scratch\nCOPY --from=programs / /\nCOPY Dockerfile /\n' >foreign/Dockerfile",
    )?;
    let tags = || -> anyhow::Result<_> {
        let list =
            "docker images --format '{{.Repository}}:{{.Tag}} {{.ID}}' | grep -v '<none>' | sort";
        Ok([site.sh(1, list)?, site.sh(2, list)?])
    };

    site.deploy("--place api=h1,h2 --place worker=h2 --place foreign=h2")?.ok()?;
    site.sh(2, "docker exec shop-foreign-1 test -e /Dockerfile")?;
    let plan = site.deploy("")?.ok()?;
    assert!(!plan.contains("will be built"), "weft's own files are no sources: {plan}");
    let before = tags()?;

    site.sh(1, "echo 2 >main; echo RUN --network=none false >>worker/Dockerfile")?;
    site.deploy("")?.refused(1, &["building the image of worker"])?;
    assert_eq!(tags()?, before);

    let edited = site.try_sh(
        1,
        r"sed -i 's/false/sleep 5/' worker/Dockerfile; : >/run/log
        weft compose deploy >/run/log 2>&1 &
        until grep -q 'sleep 5' /run/log; do kill -0 $!; sleep 0.2; done
        echo 3 >main; wait $! || { cat /run/log >&2; exit 1; }",
    )?;
    edited.refused(1, &["./main", "changed during"])?;
    assert_eq!(tags()?, before);

    site.deploy("")?.ok()?;
    assert_eq!(site.sh(2, "docker exec shop-worker-1 cat /main")?, "3");
    assert_eq!(site.sh(1, "docker run --rm --network none extra cat /main")?, "3");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn earlier_commit_gets_its_kept_build() -> anyhow::Result<()> {
    let site = Site::with_stores(&[Store::Containerd, Store::Classic], "shop")?;
    site.write_project(&format!(
        "services:
  web: {{build: {{context: web, tags: [extra]}}, {BUILT}, volumes: ['./site.conf:/site.conf:ro']}}"
    ))?;
    site.sh(
        1,
        r"mkdir web; printf 'FROM weft-test\nCOPY main /\n' >web/Dockerfile; echo listen >site.conf
        echo 'compose.override.*' >.gitignore; git init -q",
    )?;
    for number in [1, 2] {
        site.sh(1, &format!("echo {number} >web/main; {COMMIT}"))?;
        site.deploy("--place web=h1,h2")?.ok()?;
    }
    let commit = format!("commit {}", site.sh(1, "git rev-parse --short=12 HEAD")?);
    let listing = site.sh(1, "weft compose ps")?;
    assert!(listing.contains(&format!("{commit}, deployed by root on h1 at 20")), "{listing}");

    for host in [1, 2] {
        site.sh(host, "docker image prune -f")?;
    }
    let back = site.sh(1, "git checkout -q HEAD~; weft compose deploy 2>&1")?;
    assert!(
        back.contains(&format!("HEAD does not descend from the last release: {commit}")),
        "{back}"
    );
    assert!(back.contains("earlier build of 20"), "{back}");
    assert!(!back.contains("building") && !back.contains("received"), "{back}");
    for host in [1, 2] {
        assert_eq!(site.sh(host, "docker exec shop-web-1 cat /main")?, "1");
    }
    assert_eq!(site.sh(1, "docker run --rm --network none extra cat /main")?, "1");

    site.try_sh(1, "mkdir ../job; cp -a . ../job/shop; cd ../job/shop; weft compose deploy >&2")?
        .refused(1, &["/var/lib/job/shop/site.conf instead of /var/lib/shop/site.conf", "--force"])?;

    let kept = |host| site.sh(host, "docker images -q weft.invalid/kept | wc -l");
    assert_eq!([kept(1)?, kept(2)?], ["1", "1"]);
    site.write_project(&format!("services: {{other: {{{IDLE}}}}}"))?;
    site.deploy("--remove-orphans")?.ok()?;
    assert_eq!([kept(1)?, kept(2)?], ["0", "0"]);
    site.lab.finish();
    Ok(())
}

/// A unit test compares weft's matcher with the same table.
#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn buildkit_reads_dockerignore_as_the_table_says() -> anyhow::Result<()> {
    let site = Site::start(1, "shop")?;
    let cases = IGNORE_CASES.lines().filter(|line| !line.is_empty() && !line.starts_with("//"));

    for (number, case) in cases.enumerate() {
        let columns: Vec<_> = case.split('|').map(str::trim).collect();
        let [rules, ignored, included] = columns[..] else { panic!("invalid case {case}") };

        let context = site.directory(1).join(number.to_string());
        for name in ignored.split_whitespace().chain(included.split_whitespace()) {
            let file = context.join(name.trim_start_matches('~'));
            fs::create_dir_all(file.parent().context("the file has no directory")?)?;
            fs::write(file, "content")?;
        }
        fs::write(context.join(".dockerignore"), rules.replace(" ; ", "\n"))?;

        let listing = site.sh(
            1,
            &format!(
                r"printf 'FROM scratch\nCOPY . /\n' | docker build -q -f - -o sent-{number} {number} >&2
                find sent-{number} -type f ! -name .dockerignore -printf '%P\n'"
            ),
        )?;
        let sent: BTreeSet<_> = listing.lines().collect();
        assert_eq!(sent, included.split_whitespace().collect(), "{rules}");
    }
    site.lab.finish();
    Ok(())
}
