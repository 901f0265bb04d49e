//! Runs `weft node upgrade` on three hosts that start with the previous release. h1 has a binary,
//! h2 a Debian package and an SSH user with sudo, and h3 an RPM package. SSH knows the hosts
//! only by name.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Lab, Machine, eventually, previous_release};

use super::{boot, given, serve, succeeds, tree};

const UPGRADE: &str = "new/weft node upgrade --host admin@h2";
const FILES: &str = "new/weft new/*.deb new/*.rpm";
const PREVIOUS: &str = "--previous old/*.deb --previous old/*.rpm";
/// The time to copy, check and install unoptimised builds on a busy machine.
const INSTALL_TIMEOUT: Duration = Duration::from_mins(5);

#[test]
#[ignore = "needs a systemd image and the previous release: run `make test-systemd`"]
fn upgrades_and_rolls_back_under_requests() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let cluster = Cluster::start(&lab, &previous_release()?)?;
    let [one, ..] = &cluster.machines;
    cluster.refuses_bad_input()?;
    cluster.rolls_back_a_new_error()?;
    cluster.rolls_back_a_crash()?;

    cluster.reverts_a_crash_loop_alone()?;

    cluster.start_requests()?;
    cluster.survives_a_lost_connection()?;
    cluster.stops_at_an_agent_that_does_not_start()?;
    cluster.limit_ssh()?;
    let logins = cluster.logins()?;
    // The hosts have kept their old packages.
    let output = one.sh(&format!("{UPGRADE} {FILES}"))?;
    ensure!(output.contains("h2: already runs"), "{output}");
    cluster.runs(["new"; 3])?;
    cluster.rolls_back()?;
    ensure!(cluster.logins()? == logins + 3, "three commands did not log in once each");
    cluster.lost_no_request()?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs a systemd image and the previous release: run `make test-systemd`"]
fn unconfirmed_upgrade_reverts_after_a_reboot() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let (tree, given, previous) = (tree()?, given(&lab)?, previous_release()?);
    ensure!(
        Command::new("strip").arg("-o").arg(given.join("old")).arg(previous).status()?.success()
    );
    let mut machine = Machine::boot(lab.host(1), &tree, &given)?;
    machine.sh("mkdir new; mv weft new; ./old install; weft up")?;
    // The power fails during the installation, and then after it. The new agent never starts again.
    for (start, moment) in [
        ("touch /root/starting; exec sleep 600", "test -e starting"),
        ("true", "grep installed /var/lib/weft/upgrade/outcome"),
    ] {
        Cluster::before_start(&machine, start, "true")?;
        machine.sh("systemd-run -d --unit operator new/weft node upgrade --timeout 30s")?;
        eventually(INSTALL_TIMEOUT, moment, || machine.sh(moment))?;
        machine.sh("systemctl stop operator")?;
        Cluster::before_start(&machine, "exit 1", "true")?;
        drop(machine);
        lab.host(1).power_off()?;
        lab.power_on(1)?;
        machine = Machine::boot(lab.host(1), &tree, &given)?;
        eventually(INSTALL_TIMEOUT, "the host reverts, and removes the unit", || {
            machine.sh("grep restored /var/lib/weft/upgrade/outcome
                cmp old /proc/$(systemctl show -P MainPID weft)/exe
                ! find /etc/systemd | grep weft-upgrade")
        })?;
    }
    lab.finish();
    Ok(())
}

struct Cluster {
    machines: [Machine; 3],
}

impl Cluster {
    /// Starts the binary `previous`. Each host has both versions, in /root/old and /root/new.
    fn start(lab: &Lab, previous: &Path) -> anyhow::Result<Self> {
        package(lab, previous)?;
        let machines: [Machine; 3] = boot(lab)?.try_into().ok().context("expected three hosts")?;
        let [one, two, three] = &machines;
        two.accept_ssh_from(one)?;
        three.accept_ssh_from(one)?;
        one.sh("old/weft install; weft up")?;
        two.sh(
            "useradd -m -s /bin/bash -p '*' admin; mv .ssh /home/admin; chown -R admin /home/admin
            printf '%s\\n' 'umask 077' 'printf \"[] Welcome [\\374\"' >/home/admin/.bashrc
            echo 'admin ALL=NOPASSWD: ALL' >/etc/sudoers.d/admin
            dpkg -i old/*.deb; echo '# edited' >>/etc/weft/weft.toml",
        )?;
        three.sh("rpm -i base-*.rpm old/*.rpm")?;
        one.sh("weft node add admin@h2 root@h3
            echo StrictHostKeyChecking yes >.ssh/config
            weft network create app
            weft network create apart --icc=false
            weft service create web --network app --port 80 --vip auto")?;
        for (machine, name) in machines.iter().zip(["idle", "a", "b"]) {
            succeeds(machine, "echo hello >/srv/index.html; weft network inspect app")?;
            let service = if name == "idle" { "" } else { "--service web" };
            serve(machine, &format!("--network app --name {name} {service}"))?;
        }
        one.sh("weft status --all --wait 60s")?;
        Ok(Self { machines })
    }

    fn refuses_bad_input(&self) -> anyhow::Result<()> {
        let [one, two, three] = &self.machines;
        let pids = || -> anyhow::Result<Vec<_>> {
            self.machines.iter().map(|it| it.sh("systemctl show -P MainPID weft")).collect()
        };
        let before = pids()?;
        let plan = one.sh(&format!("{UPGRADE} {FILES} {PREVIOUS} --dry-run --format json"))?;
        let plan: Value = serde_json::from_str(&plan)?;
        let order: Vec<_> = (0..3).map(|index| &plan["nodes"][index]["name"]).collect();
        ensure!(order == ["h2", "h3", "h1"], "{plan}");
        ensure!(plan["impacts"][0]["object"] == "network apart", "{plan}");
        two.sh("test ! -e /var/lib/weft/upgrade")?;

        one.sh("head -c 1000000 new/*.deb >cut.deb; head -c 1000000 new/*.rpm >cut.rpm")?;
        self.refuses("cut.deb", &["cut.deb on h2", "corrupt"])?;
        self.refuses("cut.rpm", &["cut.rpm on h3", "corrupt"])?;
        self.refuses("/bin/true", &["on h1", "not weft"])?;
        self.refuses("", &["h2: it needs", "deb package", "h3: it needs", "rpm package"])?;
        self.refuses("old/weft new/*.deb", &["different versions"])?;
        self.refuses(FILES, &["--previous"])?;
        self.refuses("--host h3=admin@h2", &["runs another node"])?;
        three.sh("mkdir -p /etc/rpm; echo '%_pkgverify_level all' >/etc/rpm/macros.verify")?;
        self.refuses(&format!("{FILES} {PREVIOUS}"), &["h3: it requires signed", "no host was"])?;
        three.sh("rm /etc/rpm/macros.verify; echo typo >>/etc/weft/weft.toml")?;
        self.refuses(FILES, &["invalid configuration", "no host was changed"])?;
        three.sh("sed -i /^typo/d /etc/weft/weft.toml")?;
        three.sh("systemctl stop ssh")?;
        self.refuses(FILES, &["--skip h3", "no host was changed"])?;
        one.sh(&format!("{UPGRADE} {FILES} --force --skip h3 --dry-run"))?;
        three.sh("systemctl start ssh")?;
        ensure!(pids()? == before, "an agent was restarted");
        Ok(())
    }

    fn rolls_back_a_new_error(&self) -> anyhow::Result<()> {
        let [one, ..] = &self.machines;
        let fault = "nft 'add table inet fault
            add chain inet fault input { type filter hook input priority 0; }
            add rule inet fault input udp dport 4789 drop'";
        Self::before_start(one, fault, "nft delete table inet fault || true")?;
        self.refuses("--skip h2 --skip h3 --timeout 20s", &["vxlan-unreachable", "again; fix"])?;
        Self::before_start(one, "true", "true")?;
        self.runs(["old"; 3])?;
        one.sh("weft status --all --wait 60s").map(drop)
    }

    /// Kills the new agent once after its installation. systemd restarts it.
    fn rolls_back_a_crash(&self) -> anyhow::Result<()> {
        let [one, ..] = &self.machines;
        one.sh("cd /var/lib/weft/upgrade; rm outcome
            systemd-run -d sh -c 'until grep -s installed outcome; do sleep 1; done
                systemctl kill --kill-who=main -s KILL weft'")?;
        self.refuses("--skip h2 --skip h3", &["on h1 exited", "again; fix"])?;
        self.runs(["old"; 3])?;
        one.sh("weft status --all --wait 60s").map(drop)
    }

    /// Ends the command after the installation on h3, whose new agent then crashes repeatedly.
    fn reverts_a_crash_loop_alone(&self) -> anyhow::Result<()> {
        let [one, _, three] = &self.machines;
        let command = format!("{UPGRADE} {FILES} {PREVIOUS} --skip h1 --skip h2");
        one.sh(&format!("systemd-run -d --unit operator {command}"))?;
        let outcome = |word| three.sh(&format!("grep {word} /var/lib/weft/upgrade/outcome"));
        eventually(INSTALL_TIMEOUT, "h3 installs the package", || outcome("installed"))?;
        one.sh("systemctl stop operator")?;
        for _ in 0..3 {
            succeeds(three, "weft nodes && systemctl kill --kill-who=main -s KILL weft")?;
        }
        eventually(INSTALL_TIMEOUT, "h3 reverts", || outcome("restored"))?;
        self.runs(["old"; 3])?;
        one.sh("weft status --all --wait 60s").map(drop)
    }

    fn limit_ssh(&self) -> anyhow::Result<()> {
        let script = "tar -xf ufw.tar --keep-directory-symlink -C /
            sed -i 's|^IPT_SYSCTL=.*|IPT_SYSCTL=|' /etc/default/ufw
            ufw default allow incoming; ufw limit 22/tcp; ufw --force enable";
        self.machines[1..].iter().try_for_each(|it| it.sh(script).map(drop))
    }

    fn logins(&self) -> anyhow::Result<u32> {
        Ok(self.machines[2]
            .sh("journalctl --sync; journalctl -u ssh | grep -c Accepted")?
            .parse()?)
    }

    /// Sends steady requests from h1 to the service `web`.
    fn start_requests(&self) -> anyhow::Result<()> {
        let [one, ..] = &self.machines;
        one.sh("weft run --network app --name client -d -- sh -c '
            until getent hosts web; do sleep 1; done
            while sleep 0.2; do curl -fsS -m 10 web; done >>/root/requests 2>&1'")?;
        succeeds(one, "grep hello requests").map(drop)
    }

    fn lost_no_request(&self) -> anyhow::Result<()> {
        let results = self.machines[0].sh("sort requests | uniq -c")?;
        ensure!(results.lines().count() == 1 && results.ends_with(" hello"), "{results}");
        Ok(())
    }

    /// Returns every host to the version that it has kept. A repetition changes nothing.
    fn rolls_back(&self) -> anyhow::Result<()> {
        let [one, ..] = &self.machines;
        let rollback = format!("node upgrade --host admin@h2 --rollback {}", self.number("old")?);
        one.sh(&format!("weft {rollback}"))?;
        self.runs(["old"; 3])?;
        let output = one.sh(&format!("new/weft {rollback}"))?;
        ensure!(output.matches("already runs").count() == 3, "{output}");
        self.machines.iter().try_for_each(|it| it.sh("weft status --wait 60s").map(drop))
    }

    /// Cuts the connection while h2 waits for dpkg's lock.
    fn survives_a_lost_connection(&self) -> anyhow::Result<()> {
        let [one, two, _] = &self.machines;
        two.sh("systemd-run --unit other-apt python3 -c 'import fcntl, signal; \
            file = open(\"/var/lib/dpkg/lock-frontend\", \"w\"); \
            fcntl.lockf(file, fcntl.LOCK_EX); open(\"/run/held\", \"w\"); signal.pause()'")?;
        succeeds(two, "test -e /run/held")?;
        one.sh(&format!(
            "echo 'echo $$ >$1.pid; exec ssh \"$@\"' >wrapper
             ({UPGRADE} {FILES} {PREVIOUS} --host h3 --ssh 'sh wrapper' || echo exit $?) >first 2>&1 &"
        ))?;
        eventually(INSTALL_TIMEOUT, "apt waits for the lock", || {
            let log = two.sh("cat /var/lib/weft/upgrade/log 2>&1 || true")?;
            ensure!(log.contains("Waiting for cache lock"), "{}\n{log}", one.sh("cat first")?);
            Ok(())
        })?;
        self.refuses(FILES, &["another `weft node upgrade`"])?;
        one.accept_ssh_from(two)?;
        let second = two.exec(&["new/weft", "node", "upgrade", "--skip", "h2", "--skip", "h3"])?;
        second.refused(1, &["h1: another `weft node upgrade`"])?;

        one.sh("kill $(cat admin@h2.pid)")?;
        succeeds(one, "grep 'exit 1' first && grep 'stopped at h2' first")?;
        two.sh("systemctl stop other-apt")?;
        let is_installed = || two.sh("grep installed /var/lib/weft/upgrade/outcome");
        eventually(INSTALL_TIMEOUT, "h2 completes its installation", is_installed)?;
        self.runs(["old", "new", "old"])
    }

    fn stops_at_an_agent_that_does_not_start(&self) -> anyhow::Result<()> {
        let [_, two, three] = &self.machines;
        Self::before_start(three, "echo the agent is broken; exit 1", "true")?;
        self.refuses(FILES, &["the agent is broken", "cannot upgrade h3", "again; fix"])?;
        Self::before_start(three, "true", "true")?;
        two.sh("test ! -e /var/lib/weft/upgrade/pending; grep edited /etc/weft/weft.toml")?;
        self.runs(["old", "new", "old"])
    }

    fn refuses(&self, arguments: &str, words: &[&str]) -> anyhow::Result<()> {
        let ran = self.machines[0].exec(&["sh", "-c", &format!("{UPGRADE} {arguments}")])?;
        ran.refused(1, words).map(drop)
    }

    /// Checks the agent, unit and package database of each host against `old` or `new`.
    fn runs(&self, versions: [&str; 3]) -> anyhow::Result<()> {
        let packages =
            [None, Some("dpkg-query -Wf '${Version}' weft"), Some("rpm -q --qf %{VERSION} weft")];
        for ((machine, version), package) in self.machines.iter().zip(versions).zip(packages) {
            machine.sh(&format!(
                "weft=$(command -v weft)
                 cmp {version}/weft $weft
                 cmp $weft /proc/$(systemctl show -P MainPID weft)/exe
                 {version}/weft install --root /tmp/{version} --prefix ${{weft%/bin/weft}}
                 cmp $(find /tmp/{version} -name weft.service) $(systemctl show -P FragmentPath weft)
                 test $(systemctl show -P NeedDaemonReload weft) = no"
            ))?;
            if let Some(query) = package {
                let found = machine.sh(query)?;
                ensure!(found == self.number(version)?, "the {version} package is not {found}");
            }
        }
        Ok(())
    }

    fn number(&self, version: &str) -> anyhow::Result<String> {
        self.machines[0].sh(&format!("{version}/weft --version | cut -d ' ' -f 2"))
    }

    /// Makes the unit run one script before the new version starts, and one before the old.
    fn before_start(machine: &Machine, new: &str, old: &str) -> anyhow::Result<()> {
        let script = format!(
            "cat >before-start <<'END'
if cmp -s /root/new/weft $(command -v weft); then {new}; else {old}; fi
END
             mkdir -p /etc/systemd/system/weft.service.d; cd /etc/systemd/system/weft.service.d
             printf '[Service]\\nExecStartPre=/bin/sh /root/before-start\\n' >test.conf
             systemctl daemon-reload"
        );
        machine.sh(&script).map(drop)
    }
}

/// Packages both versions for the hosts. A lab host cannot do that, because its /var/lib is empty.
fn package(lab: &Lab, previous: &Path) -> anyhow::Result<()> {
    let output = Command::new("sh")
        .args(["-ec", PACKAGE, "package"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/package/build.sh"))
        .arg(previous)
        .arg(fs::read_link(lab.host(1).dir().join("bin/weft"))?)
        .current_dir(lab.dir())
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

const PACKAGE: &str = r#"
build=$1
package() {
  dir=$PWD/given/$1
  mkdir -p "$dir"
  strip -o "$dir/weft" "$2"
  version=$("$dir/weft" --version | cut -d ' ' -f 2)
  WEFT_UNCOMPRESSED=1 "$build" "$version" "$(uname -m)" "$dir/weft" "$dir/weft" "$dir"
}
package old "$2"
package new "$3"
# Debian's packages provide the dependencies, so rpm needs a package that declares them.
printf '%s\n' 'Name: base' 'Version: 1' 'Release: 1' 'Summary: base' 'License: none' \
  'Provides: iproute, nftables = 1.0, /bin/sh' %description %files >base.spec
rpmbuild -bb --quiet --define "_topdir $PWD/rpm" base.spec
cp rpm/RPMS/*/*.rpm given
tar -cf given/ufw.tar -C "$WEFT_FIREWALLS/ufw" usr etc
"#;
