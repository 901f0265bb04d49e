//! Runs the tutorial on hosts that resemble Ubuntu and RHEL servers, built from Debian 13's packages.
//!
//! Lab hosts share one kernel, so `testbed/platforms/enforcing` tests the security modules in QEMU.

use weft_testbed::{Block, Tutorial, eventually};

use super::tutorial::{
    TIMEOUT, check_deployment, deploy, is_working, merge, provision, run, save, steps,
};

/// Enables ufw after the image's rules, so that its chains follow their final REJECT.
const UFW_AFTER_REJECT: &str =
    "iptables-restore /etc/iptables/rules.v4; ufw --force enable; systemctl restart docker";

/// Looks at a stopped Docker in every way. The agent tries to reconnect at least every 8 s.
const DOCKER_STAYS_STOPPED: &str = "systemctl stop docker
    cp news/compose.yaml .
    weft compose check 2>&1 | grep 'Docker is not reachable'
    setpriv --reuid 65534 --regid docker --clear-groups --reset-env env -C / PATH=$PATH \
        weft compose check -p news -f - <compose.yaml 2>&1 | grep 'Docker is not reachable'
    weft check || true; weft status || true
    sleep 10
    systemctl is-active docker.socket; [ $(systemctl is-active docker) = inactive ]";

#[test]
#[ignore = "needs the tutorial's programs and the profile's image: run `make test-profiles`"]
fn tutorial_works_on_ubuntu_like_hosts() -> anyhow::Result<()> {
    let mut site = Tutorial::prepare_profile("ubuntu-like")?;
    provision(&mut site)?;
    site.sh(2, UFW_AFTER_REJECT)?;
    deploy(&site)?;
    keeps_working(&mut site, "systemctl restart systemd-networkd systemd-resolved; ufw reload")?;
    site.sh(3, DOCKER_STAYS_STOPPED)?;
    site.finish();
    Ok(())
}

#[test]
#[ignore = "needs the tutorial's programs and the profile's image: run `make test-profiles`"]
fn tutorial_works_on_rhel_like_hosts() -> anyhow::Result<()> {
    let mut site = Tutorial::prepare_profile("rhel-like")?;
    provision(&mut site)?;
    deploy_with_podman(&site)?;
    keeps_working(&mut site, "systemctl restart NetworkManager; firewall-cmd --reload")?;
    site.finish();
    Ok(())
}

/// Starts the tutorial's final project by service name, because `--place` needs Docker.
fn deploy_with_podman(site: &Tutorial) -> anyhow::Result<()> {
    site.sh(1, "weft/weft install")?;
    let (files, scripts): (Vec<_>, Vec<_>) =
        steps()?.into_iter().partition(|block| block.language == "yaml");
    for (index, command) in scripts.iter().flat_map(Block::commands) {
        let needs_project = [" compose ", " status "].iter().any(|it| command.contains(it));
        if command.contains("weft ") && !needs_project {
            site.sh(index, &command)?;
        }
    }
    let compose = files.iter().fold(String::new(), |file, block| merge(&file, &block.text));
    // Only the tutorial's releases need the build, and they use `weft compose deploy`.
    let compose = compose.replace("build: ./app", "image: miniflux/miniflux:2.3.4");
    for (index, command) in [
        (1, "MIGRATE=1 docker compose up -d"),
        (2, "docker compose up -d app traefik"),
        (3, "docker compose up -d app traefik"),
    ] {
        eventually(TIMEOUT, "the network arrives", || {
            site.sh(index, "weft network inspect newsnet")
        })?;
        site.sh(index, "podman network create -d weft newsnet")?;
        save(site, index, &compose)?;
        // At boot, Podman 5.4 starts only containers with this restart policy. `ports` would need
        // a change to Podman's configuration.
        site.sh(index, "sed -i 's/unless-stopped/always/; /^ *ports:/d' news/compose.yaml")?;
        run(site, index, command)?;
    }
    monitor_with_podman(site)?;
    check_deployment(site)
}

/// Starts the monitoring project, with the same changes as the tutorial's own.
fn monitor_with_podman(site: &Tutorial) -> anyhow::Result<()> {
    site.sh(1, "weft network create monitornet --docker --encrypted --metrics")?;
    for index in 1..=3 {
        eventually(TIMEOUT, "the network arrives", || {
            site.sh(index, "weft network inspect monitornet")
        })?;
        let services = if index == 1 { "" } else { "node-exporter" };
        let script = format!(
            "podman network create -d weft monitornet
             cp -r /usr/local/share/weft/monitoring .; cd monitoring
             sed -i 's/unless-stopped/always/; /^ *ports:/d' compose.yaml
             GRAFANA_PASSWORD=secret docker compose up -d {services}"
        );
        site.sh(index, &script)?;
    }
    Ok(())
}

/// Runs `reload` on h3 and reboots h1. Then checks the application, external names and egress.
fn keeps_working(site: &mut Tutorial, reload: &str) -> anyhow::Result<()> {
    site.sh(3, reload)?;
    site.power_off(1)?;
    site.power_on(1)?;
    is_working(site, [1, 2, 3])?;
    // The lab's DNS server resolves every name to h2.
    let connect = "docker exec news-app-1 nc -w 2 outside.test 22 </dev/null | grep SSH";
    for index in [1, 3] {
        eventually(TIMEOUT, "a container reaches another machine", || site.sh(index, connect))?;
    }
    Ok(())
}
