//! Runs the tutorial on hosts that resemble Ubuntu and RHEL servers, built from Debian 13's packages.
//!
//! Lab hosts share one kernel, so `testbed/platforms/enforcing` tests the security modules in QEMU.

use weft_testbed::{Tutorial, eventually};

use super::tutorial::{TIMEOUT, deploy, is_working, provision};

/// Enables ufw after the image's rules, so that its chains follow their final REJECT.
const UFW_AFTER_REJECT: &str =
    "iptables-restore /etc/iptables/rules.v4; ufw --force enable; systemctl restart docker";

/// Looks at a stopped Docker in every way. The agent tries to reconnect at least every 8 s.
const DOCKER_STAYS_STOPPED: &str = "systemctl stop docker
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
    deploy(&site, |_| Ok(()))?;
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
    deploy(&site, |index| {
        eventually(TIMEOUT, "the network arrives", || {
            site.sh(index, "weft network inspect newsnet")
        })?;
        site.sh(index, "podman network create -d weft newsnet")?;
        // At boot, Podman 5.4 starts only containers with this restart policy.
        site.sh(index, "sed -i s/unless-stopped/always/ compose.yaml").map(drop)
    })?;
    keeps_working(&mut site, "systemctl restart NetworkManager; firewall-cmd --reload")?;
    site.finish();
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
