//! Installs the release packages and the result of `cargo install` on fresh systemd hosts. Run
//! with `make test-install` and `make test-cargo-install`.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Docker, Engine as _, Lab, Machine, eventually, in_network_namespace};

fn path(variable: &str) -> anyhow::Result<PathBuf> {
    let path = env::var_os(variable)
        .with_context(|| format!("{variable} is not set: run this test's `make` target"))?;
    Ok(path.into())
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the path of the Debian package that `make dist` built.
fn package() -> anyhow::Result<PathBuf> {
    let files = fs::read_dir(path("WEFT_PACKAGES")?)?.map(|entry| Ok(entry?.path()));
    let files = files.collect::<anyhow::Result<Vec<_>>>()?;
    let found = files.into_iter().find(|path| path.extension().is_some_and(|its| its == "deb"));
    found.context("no Debian package found: run `make dist`")
}

fn machines(lab: &Lab) -> anyhow::Result<Vec<Machine>> {
    machines_with(lab, &path("WEFT_PACKAGES")?)
}

fn machines_with(lab: &Lab, given: &Path) -> anyhow::Result<Vec<Machine>> {
    let tree = path("WEFT_SYSTEMD_TREE")?;
    lab.hosts().iter().map(|host| Machine::boot(host, &tree, given)).collect()
}

fn open_ssh(machines: &[Machine]) -> anyhow::Result<()> {
    machines.iter().try_for_each(|machine| machine.accept_ssh_from(&machines[0]))
}

#[test]
#[ignore = "needs release packages and a systemd image: run `make test-install`"]
fn package_runs_the_tutorials_first_steps() -> anyhow::Result<()> {
    let guide = Block::read(&root().join("docs/guides/installation.md"))?;
    let install = guide.iter().flat_map(Block::commands).find(|(_, it)| it.contains("install.sh"));
    let (_, install) = install.context("the guide does not use install.sh")?;
    first_steps(&path("WEFT_PACKAGES")?, &install)
}

#[test]
#[ignore = "needs the result of `cargo install` and a systemd image: run `make test-cargo-install`"]
fn cargo_install_runs_the_tutorials_first_steps() -> anyhow::Result<()> {
    first_steps(&path("WEFT_INSTALLED")?, "bin/weft install")
}

/// Installs weft from the files in `given` on the first of three hosts, none of which has a
/// checkout, and follows the Compose tutorial.
fn first_steps(given: &Path, install: &str) -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let machines = machines_with(&lab, given)?;
    open_ssh(&machines)?;
    machines[0].sh(install)?;
    // These machines have no Docker, so skip the steps that start or check containers.
    let page = root().join("docs/guides/compose.md");
    let tutorial = Block::read_section(&page, "Tutorial: run a project on three servers")?;
    let steps = tutorial.iter().filter(|block| {
        block.language == "sh"
            && !["compose", "curl", "weft status"].iter().any(|it| block.text.contains(it))
    });
    let commands: Vec<_> = steps.flat_map(Block::commands).collect();
    ensure!(commands.len() == 9, "{commands:?}");
    for (host, command) in &commands {
        machines[usize::from(*host) - 1].sh(command)?;
    }
    machines[0].sh("weft run --network newsnet --name app -d -- python3 -m http.server 8080")?;
    let request =
        |name| format!("weft run --network newsnet --name {name} -- curl -fsSm 2 app:8080");
    eventually(Duration::from_mins(1), "a policy admits traefik", || {
        machines[2].sh(&request("traefik"))
    })?;
    // curl's status 28 is a timeout.
    let denied = machines[2].exec(&["sh", "-c", &request("other")])?;
    ensure!(denied.code == 28, "{denied}");

    ensure!(machines[0].sh("weft nodes | grep -c alive")? == "3", "expected three alive nodes");
    machines[0].sh("man -w weft-network-create")?;
    machines[0]
        .sh("test -s $(dirname $(command -v weft))/../share/weft/monitoring/compose.yaml")?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs release packages and a systemd image: run `make test-install`"]
fn ansible_role_is_idempotent() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let machines = machines(&lab)?;
    open_ssh(&machines)?;
    let key = lab.dir().join("key");
    fs::write(&key, machines[0].sh("cat .ssh/id_ed25519")? + "\n")?;
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
    let hosts = lab
        .hosts()
        .iter()
        .map(|host| format!("{} ansible_host={} ansible_user=root\n", host.name(), host.address()));
    let inventory = lab.dir().join("hosts");
    fs::write(&inventory, format!("[weft]\n{}", hosts.collect::<String>()))?;

    let play = || {
        let mut command = Command::new("ansible-playbook");
        command.arg("--inventory").arg(&inventory).arg("--private-key").arg(&key);
        command.arg("--extra-vars").arg(format!("weft_package={}", package()?.display()));
        command.arg(root().join("deploy/ansible/site.yml"));
        command.env("ANSIBLE_HOST_KEY_CHECKING", "false").env("ANSIBLE_HOME", lab.dir());
        command.env("ANSIBLE_LOCAL_TEMP", lab.dir().join("ansible"));
        // Disable SSH connection sharing, whose master process would linger for a minute.
        command.env("ANSIBLE_SSH_ARGS", "-o ControlMaster=no -o UserKnownHostsFile=/dev/null");
        let output = in_network_namespace(&lab.underlay_namespace(), || Ok(command.output()?))?;
        let stdout = String::from_utf8_lossy_owned(output.stdout);
        ensure!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
        Ok(stdout)
    };
    play()?;
    ensure!(machines[2].sh("weft nodes | grep -c alive")? == "3", "expected three alive nodes");
    let again = play()?;
    ensure!(again.matches(" changed=0 ").count() == 3, "{again}");
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs release packages and a systemd image: run `make test-install`"]
fn cloud_init_joins_at_first_boot() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let machines = machines(&lab)?;
    let [one, two] = &machines[..] else { unreachable!() };
    one.sh("sh install.sh --up weft_*.deb")?;
    one.sh("systemd-run --working-directory=/root python3 -m http.server 80")?;

    let token = one.sh("weft token create")?;
    let user_data = fs::read_to_string(root().join("deploy/cloud-init/user-data.yaml"))?;
    let user_data = user_data.replace("content: TOKEN", &format!("content: {token}"));
    let from = format!("http://{}", lab.host(1).address());
    let user_data = user_data.replace("https://files.example", &from);
    // Turn off cloud-init's network and locale setup: the lab configures the network, and the image
    // has no locales.
    two.sh(&format!(
        "seed=/var/lib/cloud/seed/nocloud; mkdir -p $seed
         echo 'instance-id: first' >$seed/meta-data
         cat >$seed/user-data <<'END'\n{user_data}\nEND
         cloud-init schema --config-file $seed/user-data
         printf 'network: {{config: disabled}}\\nlocale: false\\n' >/etc/cloud/cloud.cfg.d/lab.cfg
         cloud-init init --local; cloud-init init; cloud-init modules --mode=config"
    ))?;
    two.sh("cloud-init modules --mode=final")?;
    eventually(Duration::from_secs(20), "both nodes are alive", || {
        let alive = one.sh("weft nodes | grep -c alive")?;
        ensure!(alive == "2", "{alive}: {}", two.sh("tail -n 30 /var/log/cloud-init-output.log")?);
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs release packages and a systemd image: run `make test-install`"]
fn agent_runs_from_container_image() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let docker = Docker::start(&lab, 1)?;
    let host = lab.host(1);
    // Make /run a shared mount, as systemd does.
    host.sh("mount --make-rshared /run")?;
    let blocks = Block::read(&root().join("docs/guides/installation.md"))?;
    let block = blocks.iter().find(|block| block.text.contains("docker load"));
    for (_, command) in
        block.context("the documentation has no code block with `docker load`")?.commands()
    {
        host.sh(&format!("cd {}; {command}", path("WEFT_PACKAGES")?.display()))?;
    }
    docker.container("web", "--network appnet")?;
    docker.container("client", "--network appnet")?;
    docker.ping("client", "web")?;
    // The agent needs this program for `socket_group`.
    host.sh("docker exec weft getent --version")?;
    lab.finish();
    Ok(())
}

/// These modules crash a static binary that loads them.
#[test]
#[ignore = "needs release packages and a systemd image: run `make test-install`"]
fn package_works_beside_systemds_name_services() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let machines = machines(&lab)?;
    let [machine] = &machines[..] else { unreachable!() };
    machine.sh(
        "printf 'passwd: files systemd\\ngroup: files systemd\\nhosts: files myhostname dns\\n' \
             >/etc/nsswitch.conf
         mkdir -p /etc/userdb
         echo '{\"groupName\": \"operators\", \"gid\": 4711}' >/etc/userdb/operators.group",
    )?;

    machine.sh("dpkg -i weft_*.deb; echo 'socket_group = \"operators\"' >>/etc/weft/weft.toml")?;
    machine.sh("weft up")?;
    let group = machine.sh("stat -c %g /run/weft/weft.sock")?;
    ensure!(group == "4711", "the socket's group is {group}");

    // The agent resolves this name, for which myhostname has an answer.
    let trace = machine.exec(&["weft", "trace", "h1", "probe.localhost"])?;
    ensure!(trace.stdout.contains("probe.localhost is no host, container or service"), "{trace}");
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs release packages and a systemd image: run `make test-install`"]
fn package_upgrade_and_removal_keep_networks() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let machines = machines(&lab)?;
    let [machine] = &machines[..] else { unreachable!() };
    machine.sh("dpkg -i weft_*.deb")?;
    machine.sh("weft up; weft network create app")?;
    machine.sh("weft run --network app --name web -d -- sleep 1000")?;
    machine.sh("dpkg -i weft_*.deb; systemctl is-active weft; weft ps | grep -w web")?;

    machine.sh("dpkg -r weft")?;
    let networks = "ip netns list | grep -c weft- || true";
    ensure!(machine.sh(networks)? == "1", "removing the package deleted the network");
    machine.sh("pkill sleep; dpkg --purge weft")?;
    eventually(Duration::from_secs(10), "the purge has removed all namespaces and files", || {
        let left = machine.sh(&format!(
            "{networks}; ls -d /var/lib/weft /etc/weft 2>&1 | grep -v cannot || true"
        ))?;
        ensure!(left == "0", "{left}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs release packages and a systemd image: run `make test-install`"]
fn rpm_removal_hands_forwarding_back_and_keeps_state() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let machines = machines(&lab)?;
    let [machine] = &machines[..] else { unreachable!() };
    // Debian's packages provide the dependencies, so rpm does not know of them.
    let install = "rpm --upgrade --replacepkgs --nodeps weft-*.rpm";
    let forwarding = "sysctl -n net.ipv4.ip_forward
        nft list table inet weft 2>/dev/null | grep -c 'nfproto ipv4 counter' || true";
    let is_restricted = || {
        let state = machine.sh(forwarding)?;
        ensure!(state == "2\n1", "{state}");
        Ok(())
    };
    machine.sh(&format!("sysctl -qw net.ipv4.ip_forward=0; {install}"))?;
    machine.sh("weft up; weft network create app; weft expose app")?;
    eventually(Duration::from_mins(1), "weft enables forwarding", is_restricted)?;
    // No agent runs during this upgrade, so none can undo a change.
    machine.sh(&format!("systemctl stop weft; {install}"))?;
    is_restricted()?;

    machine.sh("systemctl start weft; rpm -e weft")?;
    let state = machine.sh(forwarding)?;
    ensure!(state == "0\n0", "{state}");
    machine.sh("test ! -e /usr/bin/weft; test -d /var/lib/weft/identity; ip netns | grep weft-")?;
    machine.sh(&format!("{install}; weft up"))?;
    eventually(Duration::from_mins(1), "weft enables forwarding again", is_restricted)?;

    machine.sh("systemctl stop weft; weft purge; rpm -e weft")?;
    let left =
        machine.sh("ip netns; nft list tables; find /etc /var/lib -maxdepth 1 -name weft")?;
    ensure!(!left.contains("weft"), "{left}");
    lab.finish();
    Ok(())
}
