//! Carries out the [system requests](crate::protocol::system).

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::{self, Write as _},
    net::{IpAddr, Ipv6Addr},
    path::Path,
    thread,
    time::Instant,
};

use anyhow::Context as _;
use nix::unistd::{getegid, geteuid};
use weft_host::{
    accounts::{Database, Entry},
    container::host_file,
};
use weft_model::CollectTree as _;

use super::{
    Account, Operation, docker, join, lock,
    programs::Programs,
    step::{Host, Step},
};
use crate::{
    protocol::system::{
        FindAccounts, FindBridgeRule, InspectHost, Inspection, Lock, LockResult, Namesakes, Ping,
        StoreForeground, StoredForeground, System, User,
    },
    tree::Owner,
};

const ORDINARY_USERS: std::ops::Range<u32> = 1000..65534;

impl Operation for Lock {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<LockResult> {
        let directory = Path::new(host_file::DIRECTORY);
        let mut held = step.host.login.deployment_lock();
        if held.is_none() {
            *held = lock::acquire(directory, Instant::now().checked_add(self.wait), step.host)?;
        }

        Ok(match *held {
            Some(_) => LockResult::Acquired,
            None => LockResult::Taken { project: lock::holder(directory) },
        })
    }
}

impl Operation for Ping {
    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<()> {
        Ok(())
    }
}

impl Operation for InspectHost {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Inspection> {
        let host = step.host;
        thread::scope(|scope| {
            let containers = scope.spawn(|| docker::containers(host, None));
            let volumes = scope.spawn(|| docker::volumes(host));
            let networks = scope.spawn(|| docker::networks(host));

            Ok(Inspection {
                system: inspect_system(host)?,
                containers: join(containers)?,
                volumes: join(volumes)?,
                networks: join(networks)?,
            })
        })
    }
}

impl Operation for FindAccounts {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Namesakes> {
        Ok(Namesakes {
            users: find_ids(step.host, Database::Users, self.users)?,
            groups: find_ids(step.host, Database::Groups, self.groups)?,
        })
    }
}

impl Operation for FindBridgeRule {
    const ACCOUNT: Account<'static> = Account::Root;
    const IS_CANCELLABLE: bool = true;

    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<Option<String>> {
        let subnets = self.bridge.subnets.iter().map(|subnet| subnet.parse());
        let bridge = weft_vxlan::Bridge {
            subnets: subnets.collect::<Result<_, _>>().context("cannot parse a bridge's subnet")?,
            interface: self.bridge.interface,
        };
        Ok(bridge.find_rule(&weft_vxlan::Namespace::current()?)?)
    }
}

impl Operation for StoreForeground {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<StoredForeground> {
        let mut file = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
        file.write_all(&serde_json::to_vec(&self.command)?)?;

        let stored = StoredForeground {
            binary: step.host.login.binary.display().to_string(),
            file: file.path().display().to_string(),
        };
        step.host.login.keep(file.into_temp_path());
        Ok(stored)
    }
}

fn inspect_system(host: &Host) -> anyhow::Result<System> {
    let Programs { version, info, .. } = &host.login.programs;
    let architecture =
        version["Server"]["Arch"].as_str().context("cannot read `docker version`")?;
    let docker_root = info["DockerRootDir"].as_str().context("cannot read `docker info`")?;
    // Docker names its directory after the mapping.
    let is_remapped = info["SecurityOptions"].to_string().contains("name=userns");
    let user_mapping = docker_root.rsplit('/').next().filter(|_| is_remapped);

    let login = Owner { uid: geteuid().as_raw(), gid: getegid().as_raw() };
    let login_name = match find_entry(host, Database::Users, &login.uid.to_string())? {
        Some(entry) => entry.name,
        None => login.uid.to_string(),
    };

    Ok(System {
        compose_version: compose_version(host).context("cannot run Compose; install its plugin")?,
        docker_root: docker_root.into(),
        user_mapping: user_mapping.map(Into::into),
        architecture: architecture.into(),
        login_name,
        login,
        users: users(host)?,
        addresses: parse_addresses(&read_proc("net/fib_trie")?, &read_proc("net/if_inet6")?),
        binds_any_ipv4: read_proc("sys/net/ipv4/ip_nonlocal_bind")?.trim() == "1",
        binds_any_ipv6: read_proc("sys/net/ipv6/ip_nonlocal_bind")?.trim() == "1",
    })
}

fn compose_version(host: &Host) -> anyhow::Result<String> {
    if let Some(plugin) = &host.login.programs.plugin {
        return Ok(plugin.version.clone());
    }
    let printed = host.run(host.compose("/").args(["version", "--short"]))?;
    Ok(String::from_utf8_lossy(&printed).trim().into())
}

fn find_entry(host: &Host, database: Database, key: &str) -> anyhow::Result<Option<Entry>> {
    let output = host.output(&mut database.query(key))?;
    Entry::from_output(&output).with_context(|| format!("cannot look up the account {key}"))
}

fn find_ids(
    host: &Host,
    database: Database,
    names: BTreeSet<String>,
) -> anyhow::Result<BTreeMap<String, u32>> {
    let mut ids = BTreeMap::new();
    for name in names {
        if let Some(entry) = find_entry(host, database, &name)? {
            ids.insert(name, entry.id);
        }
    }
    Ok(ids)
}

/// Lists root and the ordinary users. A directory service may not list its users, so each directory
/// in `/home` counts as one too.
fn users(host: &Host) -> anyhow::Result<Vec<User>> {
    let mut users = Vec::new();
    let listing = host.run(&mut Database::Users.listing())?;
    for entry in String::from_utf8_lossy(&listing).lines().filter_map(Entry::parse) {
        if let Some(login) = entry.login
            && (entry.id == 0 || ORDINARY_USERS.contains(&entry.id))
        {
            users.push(User { name: entry.name, home: login.home });
        }
    }

    // Hardened hosts let only root list `/home`, and others have no such directory.
    let homes = fs::read_dir("/home").into_iter().flatten().flatten().map(|entry| entry.path());
    for home in homes.chain(env::var_os("HOME").map(Into::into)) {
        if let Some(name) = home.file_name() {
            users.push(User { name: name.display().to_string(), home: home.display().to_string() });
        }
    }

    users.sort();
    users.dedup();
    Ok(users)
}

/// Reads a file in `/proc`. The files of IPv6 are missing if the kernel runs without it.
fn read_proc(name: &str) -> anyhow::Result<String> {
    match fs::read_to_string(Path::new("/proc").join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && name.contains('6') => {
            Ok(String::new())
        }
        result => result.with_context(|| format!("cannot read /proc/{name}")),
    }
}

/// Returns the host's addresses, from the kernel's tree of IPv4 routes and its list of IPv6 addresses.
fn parse_addresses(ipv4_routes: &str, ipv6_addresses: &str) -> BTreeSet<IpAddr> {
    let hexadecimal = ipv6_addresses.lines().filter_map(|line| line.split_whitespace().next());
    let mut addresses: BTreeSet<IpAddr> = hexadecimal
        .filter_map(|digits| u128::from_str_radix(digits, 16).ok())
        .map(|bits| Ipv6Addr::from_bits(bits).into())
        .collect_tree();

    // A line with an address precedes the lines with its routes.
    let mut leaf = None;
    for line in ipv4_routes.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            leaf = address.parse::<IpAddr>().ok();
        } else if line.starts_with("/32 host LOCAL") {
            addresses.extend(leaf);
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_routes_are_addresses() {
        let routes = "  +-- 10.0.0.0/24 2 0 2
             |-- 10.0.0.0
                /24 link UNICAST
             |-- 10.0.0.7
                /32 link UNICAST
                /32 host LOCAL
             |-- 10.0.0.255
                /32 link BROADCAST";
        let ipv6 = "20010db8000000000000000000000007 02 40 00 80     eth0";

        let addresses: Vec<_> =
            parse_addresses(routes, ipv6).iter().map(IpAddr::to_string).collect();

        assert_eq!(addresses, ["10.0.0.7", "2001:db8::7"]);
    }
}
