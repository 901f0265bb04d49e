//! Lets egress pass firewalld, through a policy that accepts the uplinks' addresses.
//!
//! firewalld itself accepts DNAT traffic, and therefore published ports. The policy has the lowest
//! priority, so the operator's policies win. It does not change which host ports containers can
//! reach, as binding the uplinks to the `trusted` zone would.
//!
//! firewalld 2.x applies no policy to traffic between two interfaces that are in the default zone
//! only implicitly. The uplinks' addresses are therefore bound to that zone as sources.
//!
//! A new policy needs a reload. firewalld 1.x does without one if its table is writable: its zone
//! chains end with the default verdict, so they take the ordinary [exceptions](super::exceptions).

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs, io, mem,
    net::IpAddr,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use ipnet::IpNet;
use weft_model::Chain;

use super::{
    ruleset::{MARK, Table, Test, Verdict},
    run,
};
use crate::{KernelError, Namespace};

pub(super) const TABLE: &str = "firewalld";
const DIRECTORY: &str = "/etc/firewalld/policies";
const FILE: &str = "/etc/firewalld/policies/weft.xml";
const RETRY: Duration = Duration::from_secs(60);

/// Returns whether firewalld is reloading or in panic mode, for which it adds a second table.
pub(super) fn is_reloading(tables: &[Table]) -> bool {
    tables.iter().any(|table| table.name == "firewalld_policy_drop")
}

/// Returns the forward chain of the default zone, if `table` is a writable table of firewalld 1.x
/// in which the operator has not assigned the uplinks to a zone.
pub(super) fn default_zone_chain(table: &Table) -> Option<&str> {
    let last = table.chains.get("filter_FORWARD_ZONES")?.rules.last()?;
    let is_usable = last.tests.is_empty() && !table.is_owned && !table.mentions_uplinks();
    match &last.verdict {
        Verdict::Goto(chain) if is_usable => Some(chain),
        _ => None,
    }
}

/// The progress of adding the policy. `firewall-cmd` takes seconds, so it runs on its own thread.
#[derive(Debug, Default)]
pub(super) enum Policy {
    #[default]
    Idle,
    Running(JoinHandle<Result<&'static str, String>>),
    /// The attempt has ended, and is repeated at `retry` if it failed.
    Ended {
        reason: String,
        retry: Option<Instant>,
    },
}

impl Policy {
    /// Starts adding the policy if firewalld's `table` needs it. Returns a description of the
    /// problem until the policy is loaded.
    pub(super) fn reconcile(
        &mut self,
        table: &Table,
        pools: &[IpNet],
        host: &Namespace,
    ) -> Option<String> {
        let has_policy = pools.iter().all(|pool| accepts(table, *pool));
        if has_policy || default_zone_chain(table).is_some() || table.mentions_uplinks() {
            *self = Self::Idle;
            return None;
        }
        let start = || {
            let (host, pools) = (host.clone(), pools.to_vec());
            Self::Running(thread::spawn(move || {
                host.run(|| install(&pools)).map_err(|error| Chain(&error).to_string())
            }))
        };
        *self = match mem::take(self) {
            Self::Idle => start(),
            Self::Ended { retry: Some(at), .. } if at <= Instant::now() => start(),
            Self::Running(job) if job.is_finished() => {
                match job.join().unwrap_or_else(|_| Err("the update panicked".into())) {
                    Ok(reason) => Self::Ended { reason: reason.into(), retry: None },
                    Err(reason) => Self::Ended { reason, retry: Some(Instant::now() + RETRY) },
                }
            }
            unchanged => unchanged,
        };
        let reason = match self {
            Self::Ended { reason, .. } => reason.as_str(),
            Self::Idle | Self::Running(_) => "the agent is adding it",
        };
        Some(format!(
            "firewalld rejects egress from containers until it loads the policy {FILE} \
             ({reason}); if this persists, run `firewall-cmd --reload`"
        ))
    }
}

/// Returns whether `pool` is bound to a zone, and the loaded policy has a rule for it.
fn accepts(table: &Table, pool: IpNet) -> bool {
    let network = match pool.network() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    // `nft` compares only the whole bytes of a prefix, or else masks the address.
    let length = usize::from(pool.prefix_len()).div_ceil(8);
    let is_pool = |bytes: &[u8]| bytes.len() >= length && network.starts_with(bytes);
    ["filter_FORWARD_", "_weft_allow"].into_iter().all(|part| {
        let chains = table.chains.iter().filter(|(name, _)| name.contains(part));
        let tests = chains.flat_map(|(_, chain)| &chain.rules).flat_map(|rule| &rule.tests);
        tests.flat_map(Test::constants).any(is_pool)
    })
}

/// Writes the policy, and reloads firewalld unless that would change anything else. Returns the
/// explanation to show if the policy is still missing afterwards.
fn install(pools: &[IpNet]) -> Result<&'static str, KernelError> {
    const LOADED: &str = "firewalld was reloaded, but its rules lack the policy";
    write_policy(pools).map_err(|source| KernelError::File { path: FILE, source })?;
    let active = firewall_cmd(&["--get-active-zones"])?;
    let unbound = pools.iter().filter(|pool| !active.contains(&pool.to_string()));
    let options: Vec<_> = unbound.map(|pool| format!("--add-source={pool}")).collect();
    if !options.is_empty() {
        let options: Vec<_> = options.iter().map(String::as_str).collect();
        firewall_cmd(&[&["--permanent"], options.as_slice()].concat())?;
        firewall_cmd(&options)?;
    }
    let policies = firewall_cmd(&[LIST_POLICIES])?;
    if pools.iter().all(|pool| policies.contains(&format!("\"{pool}\" accept"))) {
        return Ok(LOADED);
    }
    let before = firewall_cmd(&[LIST_ZONES])?;
    let direct = vec!["--direct", "--get-all-rules"];
    let mut listings = vec![(firewall_cmd(&direct)?, direct)];
    listings.extend([(policies, vec![LIST_POLICIES]), (before.clone(), vec![LIST_ZONES])]);
    let ipsets = firewall_cmd(&["--get-ipsets"])?;
    for ipset in ipsets.split_whitespace() {
        let query = vec!["--info-ipset", ipset];
        listings.push((firewall_cmd(&query)?, query));
    }
    for (runtime, query) in listings {
        let permanent = firewall_cmd(&[&["--permanent"], query.as_slice()].concat());
        if !permanent.is_ok_and(|permanent| settings(&permanent) == settings(&runtime)) {
            return Ok("the agent did not reload firewalld, because its runtime and permanent \
                       settings differ; `firewall-cmd --runtime-to-permanent` saves the former");
        }
    }
    firewall_cmd(&["--reload"])?;
    tracing::info!("added the firewalld policy {FILE} and reloaded firewalld");
    let after = firewall_cmd(&[LIST_ZONES])?;
    for (zone, interface) in bindings(&before).difference(&bindings(&after)) {
        firewall_cmd(&[&format!("--zone={zone}"), &format!("--change-interface={interface}")])?;
    }
    Ok(LOADED)
}

const LIST_ZONES: &str = "--list-all-zones";
const LIST_POLICIES: &str = "--list-all-policies";
const INTERFACES: &str = "interfaces:";

fn firewall_cmd(arguments: &[&str]) -> Result<String, KernelError> {
    run("firewall-cmd", arguments, "")
}

fn write_policy(pools: &[IpNet]) -> io::Result<()> {
    let mut policy = String::from(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n\
         <policy target=\"CONTINUE\" priority=\"32767\">\n  \
         <description>Egress from weft's networks. The weft agent writes this file.</description>\n  \
         <ingress-zone name=\"ANY\"/>\n  <egress-zone name=\"ANY\"/>\n",
    );
    for pool in pools {
        let family = if pool.addr().is_ipv4() { "ipv4" } else { "ipv6" };
        let source = format!("<source address=\"{pool}\"/>");
        let _ = writeln!(policy, "  <rule family=\"{family}\">{source}<accept/></rule>");
    }
    // The parent directory is missing where firewalld is not installed, such as in a container.
    match fs::create_dir(DIRECTORY) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => fs::write(FILE, policy + "</policy>\n"),
    }
}

/// Pairs each indented line of a `firewall-cmd` listing with the name of its zone or policy.
fn entries(listing: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut name = "";
    listing.lines().filter_map(move |line| {
        if line.starts_with(char::is_whitespace) {
            return Some((name, line.trim()));
        }
        name = line.split(" (").next().unwrap_or_default();
        // A direct rule is a single line.
        (!name.is_empty()).then_some((name, ""))
    })
}

/// Returns the settings in a listing, independent of their order. Omits weft's policy, and
/// interfaces, which programs bind at run time.
fn settings(listing: &str) -> BTreeMap<&str, BTreeSet<BTreeSet<&str>>> {
    let mut settings: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (name, line) in entries(listing) {
        if name != MARK && !line.starts_with(INTERFACES) {
            settings.entry(name).or_default().insert(line.split_whitespace().collect());
        }
    }
    settings
}

/// Returns each zone with each of its interfaces.
fn bindings(zones: &str) -> BTreeSet<(&str, &str)> {
    let lists =
        entries(zones).filter_map(|(zone, line)| Some((zone, line.strip_prefix(INTERFACES)?)));
    lists.flat_map(|(zone, list)| list.split_whitespace().map(move |name| (zone, name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_real_differences_prevent_a_reload() {
        let permanent = "public (default)\n  interfaces: \n  ports: 1/udp 2/udp\n  rich rules: \n\n\
                         weft\n  priority: 32767\n";
        let runtime = "public (default, active)\n  interfaces: eth0 eth1\n  ports: 2/udp 1/udp\n  \
                       rich rules: \n";
        assert_eq!(settings(runtime), settings(permanent));
        assert_eq!(bindings(runtime), [("public", "eth0"), ("public", "eth1")].into());
        let banned = format!("{runtime}\trule family=\"ipv4\" source address=\"192.0.2.1\" drop\n");
        assert_ne!(settings(&banned), settings(permanent));
        assert_ne!(settings("ipv4 filter INPUT 0 -j DROP\n"), settings(""));
    }
}
