//! Lets egress pass firewalld, through a policy that accepts the uplinks' addresses.
//!
//! firewalld itself accepts DNAT traffic, and therefore published ports. The policy has the lowest
//! priority, so the operator's policies win. Binding the uplinks to the `trusted` zone would be
//! simpler, but would also open every host port to containers.
//!
//! firewalld 2.x applies no policy to traffic between two interfaces that are in the default zone
//! only implicitly. The uplinks' addresses are therefore bound to that zone as sources. The
//! policy's description records the zone, so that the agent moves only its own bindings to a new
//! default zone.
//!
//! A new policy needs a reload. firewalld 1.x needs no policy if its table is writable. Its zone
//! chains end with the default verdict, so the ordinary [exceptions](super::exceptions) work there.
//!
//! A reload discards runtime settings. The agent restores the zone bindings that programs such as
//! Podman and libvirt make, and does not reload while any other setting would change.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs, io, mem,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use ipnet::IpNet;
use weft_model::{Chain, CollectTree as _};

use super::{
    ruleset::{MARK, Table, Test, Verdict},
    run,
};
use crate::{KernelError, Namespace, sys::nft::octets};

pub(super) const TABLE: &str = "firewalld";
const DIRECTORY: &str = "/etc/firewalld/policies";
const FILE: &str = "/etc/firewalld/policies/weft.xml";
/// Precedes the name of the default zone in the policy's description.
const ZONE_PREFIX: &str = "Default zone: ";
const RETRY: Duration = Duration::from_mins(1);
const STILL_MISSING: &str = "its rules lack the policy after a reload";
const RELOAD: &str = "if this persists, run `firewall-cmd --reload`";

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

/// Returns the name of the zone that handles input from unbound interfaces.
fn default_zone(table: &Table) -> Option<&str> {
    let dispatch = ["filter_INPUT_POLICIES", "filter_INPUT_ZONES"];
    let chains = dispatch.into_iter().filter_map(|name| table.chains.get(name));
    let mut rules = chains.flat_map(|chain| &chain.rules).filter(|rule| rule.tests.is_empty());
    rules.find_map(|rule| {
        let (Verdict::Jump(chain) | Verdict::Goto(chain)) = &rule.verdict else { return None };
        chain.strip_prefix("filter_IN_").filter(|zone| !zone.starts_with("policy_"))
    })
}

/// The progress of updating the policy. `firewall-cmd` takes seconds, so it runs on its own thread.
#[derive(Debug, Default)]
pub(super) enum Policy {
    #[default]
    Idle,
    Running(JoinHandle<Result<(), String>>),
    /// The attempt has ended, and is repeated at `retry` if it failed.
    Ended {
        reason: String,
        retry: Option<Instant>,
    },
}

impl Policy {
    /// Starts adding the policy or following the default zone, if firewalld's `table` needs it.
    /// Returns a description of the problem until that is done.
    pub(super) fn reconcile(
        &mut self,
        table: &Table,
        pools: &[IpNet],
        host: &Namespace,
    ) -> Option<String> {
        let has_policy = pools.iter().all(|pool| accepts(table, *pool));
        let is_open = has_policy || default_zone_chain(table).is_some() || table.mentions_uplinks();
        let zone = default_zone(table);
        let former = zone.and_then(former_zone);
        if is_open && former.is_none() {
            *self = Self::Idle;
            return None;
        }

        let update = PolicyUpdate {
            pools: pools.to_vec(),
            zone: zone.map(str::to_owned),
            former_zone: former.clone(),
            is_open,
        };
        self.advance(update, host);

        Some(self.describe_problem(former.as_deref(), is_open))
    }

    /// Collects the result of a finished attempt, and starts `update` if another attempt is due.
    /// Called only while firewalld's rules still need the update.
    fn advance(&mut self, update: PolicyUpdate, host: &Namespace) {
        let has_zone_changed = update.former_zone.is_some();
        let start = || {
            let host = host.clone();
            Self::Running(thread::spawn(move || update.run(&host)))
        };

        *self = match mem::take(self) {
            Self::Idle => start(),
            Self::Running(job) if job.is_finished() => {
                match job.join().unwrap_or_else(|_| Err("the update panicked".into())) {
                    // Start over, because the default zone changed again during the attempt.
                    Ok(()) if has_zone_changed => start(),
                    // The commands succeeded but had no effect, so repeating them would not help.
                    Ok(()) => {
                        Self::Ended { reason: format!("{STILL_MISSING}; {RELOAD}"), retry: None }
                    }
                    Err(reason) => Self::Ended { reason, retry: Some(Instant::now() + RETRY) },
                }
            }
            // Repeat a failed attempt once its delay has passed.
            Self::Ended { retry: Some(at), .. } if at <= Instant::now() => start(),
            // Repeat an attempt that had no effect only if there is a new default zone.
            Self::Ended { retry: None, .. } if has_zone_changed => start(),
            waiting => waiting,
        };
    }

    fn describe_problem(&self, former: Option<&str>, is_open: bool) -> String {
        let reason = match self {
            Self::Ended { reason, .. } => reason.as_str(),
            Self::Idle | Self::Running(_) if is_open => "the agent is moving them",
            Self::Idle | Self::Running(_) => "the agent is adding it",
        };
        match former {
            Some(former) if is_open => format!(
                "containers' addresses are still in firewalld's former default zone {former}: \
                 {reason}"
            ),
            _ => format!(
                "firewalld rejects egress from containers until it loads the policy {FILE}: \
                 {reason}"
            ),
        }
    }
}

/// The inputs of one attempt to install the firewalld policy or to follow a new default zone.
struct PolicyUpdate {
    pools: Vec<IpNet>,
    /// firewalld's default zone.
    zone: Option<String>,
    /// The zone that the policy records, if it is no longer the default.
    former_zone: Option<String>,
    /// Whether egress already passes, so that the policy need not be installed.
    is_open: bool,
}

impl PolicyUpdate {
    fn run(self, host: &Namespace) -> Result<(), String> {
        let blocking_setting = host.run(move || {
            if let Some(former) = &self.former_zone
                && let Some(zone) = &self.zone
            {
                move_sources(former, zone)?;
            }
            if self.is_open { Ok(None) } else { install(&self.pools, self.zone.as_deref()) }
        });

        match blocking_setting {
            Ok(None) => Ok(()),
            Ok(Some(setting)) => Err(format!(
                "the agent does not reload firewalld while its runtime and permanent settings \
                 differ in `{setting}`; make them match with `firewall-cmd --permanent`"
            )),
            Err(error) => Err(format!("{}; {RELOAD}", Chain(&error))),
        }
    }
}

/// Returns the zone that the policy records, unless that is `default`. Adds the record to a policy
/// of release 0.3.0, which has none.
fn former_zone(default: &str) -> Option<String> {
    let policy = fs::read_to_string(FILE).ok()?;
    let recorded = recorded_zone(&policy);
    let pools: Vec<_> = sources(&policy).collect();
    // Leave a file without ranges alone, because firewalld may be rewriting it.
    if recorded.is_none()
        && !pools.is_empty()
        && let Err(error) = write_policy(&pools, Some(default))
    {
        tracing::debug!(error = %Chain(&error), "failed to record firewalld's default zone");
    }
    recorded.filter(|zone| *zone != default).map(str::to_owned)
}

/// Moves the policy's ranges that are in the zone `from` to `to`, without a reload. A range in any
/// other zone was put there by the operator.
fn move_sources(from: &str, to: &str) -> Result<(), KernelError> {
    let policy =
        fs::read_to_string(FILE).map_err(|source| KernelError::File { path: FILE, source })?;
    let pools: Vec<_> = sources(&policy).collect();

    // Change the runtime settings first, and then the permanent ones.
    for scope in [&[][..], &["--permanent"]] {
        let zones = firewall_cmd(&[scope, &[LIST_ZONES]].concat())?;
        let bound = settings(&zones);
        let ranges = pools.iter().map(IpNet::to_string);
        let to_move = ranges.filter(|range| bound.contains(&(from, "sources", range.as_str())));
        let mut options: Vec<_> = to_move.map(|range| format!("--change-source={range}")).collect();
        if !options.is_empty() {
            options.push(format!("--zone={to}"));
            let options: Vec<_> = options.iter().map(String::as_str).collect();
            firewall_cmd(&[scope, options.as_slice()].concat())?;
        }
    }
    tracing::info!(from, to, "followed a change of firewalld's default zone");
    write_policy(&pools, Some(to))
}

/// Returns whether `pool` is bound to a zone, and the loaded policy has a rule for it.
fn accepts(table: &Table, pool: IpNet) -> bool {
    let network = octets(pool.network());
    // `nft` compares only the whole bytes of a prefix, or else masks the address.
    let length = usize::from(pool.prefix_len()).div_ceil(8);
    let is_pool = |bytes: &[u8]| bytes.len() >= length && network.starts_with(bytes);
    // Zone bindings are in the `filter_FORWARD_*` chains, and the policy's rules in `*_weft_allow`.
    ["filter_FORWARD_", "_weft_allow"].into_iter().all(|part| {
        let chains = table.chains.iter().filter(|(name, _)| name.contains(part));
        let tests = chains.flat_map(|(_, chain)| &chain.rules).flat_map(|rule| &rule.tests);
        tests.flat_map(Test::constants).any(is_pool)
    })
}

/// Writes the policy, and reloads firewalld if it has not loaded it yet. If a reload would change
/// another setting, skips the reload and returns that setting.
fn install(pools: &[IpNet], zone: Option<&str>) -> Result<Option<String>, KernelError> {
    unbind_former_ranges(pools);
    write_policy(pools, zone)?;
    bind_to_default_zone(pools)?;

    let policies = firewall_cmd(&[LIST_POLICIES])?;
    if pools.iter().all(|pool| policies.contains(&format!("\"{pool}\" accept"))) {
        return Ok(None);
    }
    reload_if_harmless()
}

/// Unbinds the ranges that the old policy lists and `pools` lacks. Such a range may now belong to a
/// LAN or VPN, which a source binding would take out of its zone.
fn unbind_former_ranges(pools: &[IpNet]) {
    let former = fs::read_to_string(FILE).unwrap_or_default();
    for source in sources(&former).filter(|source| !pools.contains(source)) {
        let option = format!("--remove-source={source}");
        for arguments in [&["--permanent", &option][..], &[&option]] {
            if let Err(error) = firewall_cmd(arguments) {
                tracing::debug!(error = %Chain(&error), "former range is not in the default zone");
            }
        }
    }
}

/// Adds each of `pools` that is in no zone to the default one, at run time and permanently.
fn bind_to_default_zone(pools: &[IpNet]) -> Result<(), KernelError> {
    let active = firewall_cmd(&["--get-active-zones"])?;
    let unbound = pools.iter().filter(|pool| !active.contains(&pool.to_string()));
    let options: Vec<_> = unbound.map(|pool| format!("--add-source={pool}")).collect();
    if !options.is_empty() {
        let options: Vec<_> = options.iter().map(String::as_str).collect();
        firewall_cmd(&[&["--permanent"], options.as_slice()].concat())?;
        firewall_cmd(&options)?;
    }
    Ok(())
}

/// Reloads firewalld and restores its zone bindings, or returns a setting that a reload would
/// change.
fn reload_if_harmless() -> Result<Option<String>, KernelError> {
    let ipsets = firewall_cmd(&["--get-ipsets"])?;
    let ipsets = ipsets.split_whitespace().map(|ipset| vec!["--info-ipset", ipset]);
    // Query the zones last. Their listing then stays in `runtime`, and is as recent as possible
    // when the bindings are restored from it.
    let others = [vec!["--direct", "--get-all-rules"], vec![LIST_POLICIES], vec![LIST_ZONES]];

    let mut runtime = String::new();
    for query in ipsets.chain(others) {
        // Treat a failure as an empty listing, because this query fails for an ipset that exists
        // only at run time.
        let permanent = firewall_cmd(&[&["--permanent"], query.as_slice()].concat());
        runtime = firewall_cmd(&query)?;
        if let Some(setting) = difference(&runtime, &permanent.unwrap_or_default()) {
            return Ok(Some(setting));
        }
    }

    firewall_cmd(&["--reload"])?;
    tracing::info!("added the firewalld policy {FILE} and reloaded firewalld");
    restore_bindings(&runtime)?;
    Ok(None)
}

/// Restores the bindings in the zone listing `before` that a reload has discarded.
fn restore_bindings(before: &str) -> Result<(), KernelError> {
    let reloaded = firewall_cmd(&[LIST_ZONES])?;
    for &(zone, key, value) in bindings(before).difference(&bindings(&reloaded)) {
        let option = if key == INTERFACES { "--change-interface" } else { "--change-source" };
        let arguments = [format!("--zone={zone}"), format!("{option}={value}")];
        if let Err(error) = firewall_cmd(&arguments.each_ref().map(String::as_str)) {
            tracing::warn!(error = %Chain(&error), "failed to restore a firewalld zone binding");
        }
    }
    Ok(())
}

const LIST_ZONES: &str = "--list-all-zones";
const LIST_POLICIES: &str = "--list-all-policies";
const INTERFACES: &str = "interfaces";

fn firewall_cmd(arguments: &[&str]) -> Result<String, KernelError> {
    run("firewall-cmd", arguments, "")
}

fn write_policy(pools: &[IpNet], zone: Option<&str>) -> Result<(), KernelError> {
    // Do not create the parent directory. If it is missing, firewalld is not installed in this file
    // system, and the write should fail.
    let written = match fs::create_dir(DIRECTORY) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => fs::write(FILE, policy_text(pools, zone)),
    };
    written.map_err(|source| KernelError::File { path: FILE, source })
}

fn policy_text(pools: &[IpNet], zone: Option<&str>) -> String {
    let zone = zone.map_or_default(|zone| format!(" {ZONE_PREFIX}{zone}"));
    let mut policy = format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n\
         <policy target=\"CONTINUE\" priority=\"32767\">\n  \
         <description>Egress from weft's networks. The weft agent writes this file.{zone}</description>\n  \
         <ingress-zone name=\"ANY\"/>\n  <egress-zone name=\"ANY\"/>\n",
    );
    for pool in pools {
        let family = if pool.addr().is_ipv4() { "ipv4" } else { "ipv6" };
        let source = format!("<source address=\"{pool}\"/>");
        let _ = writeln!(policy, "  <rule family=\"{family}\">{source}<accept/></rule>");
    }
    policy + "</policy>\n"
}

fn recorded_zone(policy: &str) -> Option<&str> {
    let (_, rest) = policy.split_once(ZONE_PREFIX)?;
    let (zone, _) = rest.split_once('<')?;
    Some(zone.trim())
}

/// Returns the ranges in the text of weft's policy.
fn sources(policy: &str) -> impl Iterator<Item = IpNet> {
    policy
        .split("<source address=\"")
        .skip(1)
        .filter_map(|rest| rest.split_once('"')?.0.parse().ok())
}

/// The name of a zone, policy or ipset, a key, and one of the key's values.
type Setting<'a> = (&'a str, &'a str, &'a str);

/// Parses a `firewall-cmd` listing, and omits weft's policy. An unindented line, such as `public
/// (active)`, starts a section. A line indented with spaces is `key: value value`. A line indented
/// with a tab is one more value of the last key.
fn settings(listing: &str) -> BTreeSet<Setting<'_>> {
    let mut settings = BTreeSet::new();
    let mut name = "";
    let mut key = "";
    for line in listing.lines().filter(|line| !line.trim().is_empty()) {
        if let Some(rule) = line.strip_prefix('\t') {
            settings.insert((name, key, rule.trim()));
        } else if let Some(line) = line.strip_prefix(' ') {
            let values;
            (key, values) = line.trim().split_once(':').unwrap_or(("", line));
            settings.extend(values.split_whitespace().map(|value| (name, key, value)));
        } else {
            // Record the heading itself as a setting, because a direct rule is listed as one
            // unindented line with nothing below it.
            name = line.split(" (").next().unwrap_or_default();
            settings.insert((name, "", ""));
        }
    }
    settings.retain(|(name, ..)| *name != MARK);
    settings
}

/// Returns the zone bindings that the agent restores after a reload: interfaces, and the sources of
/// zones that accept everything. A source in any other zone may be a ban. It prevents the reload,
/// because the ban would lapse until it was restored.
fn bindings(zones: &str) -> BTreeSet<Setting<'_>> {
    let listed = settings(zones);
    let is_binding = |&(zone, key, _): &Setting<'_>| {
        key == INTERFACES || key == "sources" && listed.contains(&(zone, "target", "ACCEPT"))
    };
    listed.iter().copied().filter(is_binding).collect_tree()
}

/// Returns a setting that a reload would change and that the agent would not restore, if any.
fn difference(runtime: &str, permanent: &str) -> Option<String> {
    let restored = bindings(runtime);
    let runtime = settings(runtime);
    let permanent = settings(permanent);
    let mut differing = runtime.symmetric_difference(&permanent);
    let (name, key, value) = differing
        .find(|setting @ (_, key, _)| *key != INTERFACES && !restored.contains(*setting))?;
    Some(format!("{name} {key} {value}").trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERMANENT: &str = "public (default)\n  interfaces: \n  ports: 1/udp 2/udp\n  sources: \n\n\
                             trusted\n  target: ACCEPT\n  sources: 10.1.0.0/16\n  rich rules: \n\n\
                             weft\n  priority: 32767\n";
    const RUNTIME: &str = "public (default, active)\n  interfaces: eth0\n  ports: 2/udp 1/udp\n  \
                           sources: \n\ntrusted (active)\n  target: ACCEPT\n  \
                           sources: 10.1.0.0/16 fd00::/64\n  rich rules: \n";

    #[test]
    fn other_programs_bindings_are_restored() {
        assert_eq!(difference(RUNTIME, PERMANENT), None);
        let lost: Vec<_> = bindings(RUNTIME).difference(&bindings(PERMANENT)).copied().collect();
        assert_eq!(lost, [("public", "interfaces", "eth0"), ("trusted", "sources", "fd00::/64")]);
    }

    #[test]
    fn other_differences_prevent_a_reload() {
        for (runtime, expected) in [
            (format!("{RUNTIME}\trule drop\n"), "trusted rich rules rule drop"),
            (RUNTIME.replace("sources: \n", "sources: 192.0.2.1\n"), "public sources 192.0.2.1"),
            (RUNTIME.replace("10.1.0.0/16 ", ""), "trusted sources 10.1.0.0/16"),
            (format!("{RUNTIME}ipv4 filter INPUT 0 -j DROP\n"), "ipv4 filter INPUT 0 -j DROP"),
        ] {
            assert_eq!(difference(&runtime, PERMANENT).as_deref(), Some(expected));
        }
    }
}
