//! The ways in which a login finds its host's executor, and shares the host with another login.

use anyhow::ensure;
use weft_testbed::eventually;

use super::site::{IDLE, Site, TIMEOUT};

const CACHE: &str = "/var/lib/ssh-host/home/.cache/weft-executor";

/// Replaces the weft that a login finds with one that reports another protocol.
const INSTALL_OTHER_PROTOCOL: &str = r"
rm -f /usr/local/bin/weft
printf '#!/bin/sh\necho 0\n' >/usr/local/bin/weft
chmod 755 /usr/local/bin/weft";

/// Starts a container as the installation guide does, from an image with the binary and its
/// libraries. It waits for a token, because the host already has an agent.
const RUN_IMAGE: &str = r#"
weft=$(realpath "$(command -v weft)")
tar -chP --transform "s|^$weft|/usr/bin/weft|" "$weft" $(ldd "$weft" | grep -o '/[^ ]*') |
  docker import -c 'ENTRYPOINT ["/usr/bin/weft"]' - weft
docker run -di --name weft --network none --pid host -v /var/lib/weft-compose:/var/lib/weft-compose weft join -"#;

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn host_without_a_fitting_weft_gets_one() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!("services: {{db: {{{IDLE}, volumes: [/data]}}}}"))?;
    site.sh(2, INSTALL_OTHER_PROTOCOL)?;
    let copies = || site.sh(2, &format!("cd {CACHE}; stat -c '%n %i' *"));

    // Nothing changes if the binary cannot run there.
    site.sh(2, &format!("mkdir -p {CACHE}; mount -t tmpfs -o noexec,uid=4321 none {CACHE}"))?;
    site.deploy("--place db=h2")?.refused(1, &["h2", "cannot run there", "weft node upgrade"])?;
    site.expect_running(&["", ""])?;
    site.sh(2, &format!("umount {CACHE}; chown 4321 {CACHE}; touch -d yesterday {CACHE}/old"))?;

    site.deploy("--place db=h2")?.ok()?;
    let first = copies()?;
    let checksum = site.sh(1, "sha256sum <$(command -v weft) | cut -d ' ' -f 1")?;
    ensure!(first.starts_with(&checksum) && first.lines().count() == 1, "the cache has {first}");

    // The first attempt of `exec` cannot carry a binary, and must leave the input to the second.
    assert_eq!(site.sh(1, "echo rows | weft compose exec -T db cat")?, "rows");
    assert_eq!(copies()?, first, "the binary was sent again");

    site.sh(2, &format!("echo damage >>{CACHE}/{checksum}"))?;
    site.sh(1, "weft compose ps")?;
    site.sh(2, &format!("cmp {CACHE}/{checksum} $(command -v weft); rm {CACHE}/*"))?;

    site.sh(2, RUN_IMAGE)?;
    site.deploy("--place db=h1")?.ok()?;
    site.expect_running(&["db", ""])?;
    let from_image = copies()?;
    ensure!(from_image.starts_with("image-") && from_image.lines().count() == 1, "{from_image}");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn second_deployment_waits_for_the_lock() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let gated =
        "healthcheck: {test: [CMD, ls, /open], interval: 1s, start_period: 1h, start_interval: 1s}";
    site.write_project(&format!("services: {{web: {{{IDLE}, {gated}}}}}"))?;
    site.sh(
        2,
        &format!(
            "install -d -o 4321 ../blog; echo 'services: {{web: {{{IDLE}}}}}' >../blog/compose.yaml"
        ),
    )?;
    let in_background = |host, directory: &str| {
        let deploy = "weft compose deploy --force --place web=h2 >/run/deployed 2>&1";
        site.sh(
            host,
            &format!("cd {directory}; ({deploy} && echo done >/run/status) >/dev/null 2>&1 &"),
        )
    };
    site.sh(1, "install -d -o 4321 ../blog")?;

    // The first deployment holds both locks until its container is healthy.
    in_background(1, ".")?;
    eventually(TIMEOUT, "shop starts", || site.sh(2, "docker exec shop-web-1 true"))?;
    site.try_sh(2, "cd ../blog; weft compose deploy --force --timeout 2s")?
        .refused(1, &["shop"])?;
    in_background(2, "../blog")?;
    eventually(TIMEOUT, "blog waits for shop", || site.sh(2, "grep shop /run/deployed"))?;

    site.sh(2, "docker exec shop-web-1 touch /open")?;
    for host in [1, 2] {
        eventually(TIMEOUT, "the deployment succeeds", || {
            site.sh(host, "cat /run/deployed >&2; test -s /run/status")
        })?;
    }

    // The logins have taken their containers and images with them.
    assert_eq!(
        site.sh(2, "docker ps -a --format '{{.Names}}' | sort | xargs")?,
        "blog-web-1 shop-web-1"
    );
    assert_eq!(site.sh(2, "docker image ls -q weft.invalid/host-tools")?, "");
    site.lab.finish();
    Ok(())
}
