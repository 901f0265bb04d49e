//! Reads and changes the filter tables of iptables-legacy, through its own programs.

use std::fs;

use ipnet::IpNet;

use super::{
    ruleset::{
        Chain, Key, MARK, Rule, Table, Test, Verdict, XT_ALTERING, XT_INSPECTING, XT_STATES,
    },
    run,
};
use crate::{
    KernelError, Namespace,
    sys::nft::{octets, uapi::*},
};

/// Reads the filter, mangle and raw tables. Skips a table that the kernel has not loaded, because
/// listing it would create it.
pub(super) fn read(namespace: &Namespace) -> Result<Vec<Table>, KernelError> {
    namespace.run(|| {
        let mut tables = Vec::new();
        for (family, file) in
            [(NFPROTO_IPV4, "ip_tables_names"), (NFPROTO_IPV6, "ip6_tables_names")]
        {
            let names = fs::read_to_string(format!("/proc/thread-self/net/{file}"));
            let names = names.unwrap_or_default();
            for name in [TABLE, "mangle", "raw"] {
                if !names.lines().any(|existing| existing == name) {
                    continue;
                }
                // Use `iptables-save`, because `iptables -S` would take the lock that other
                // programs need.
                let saved = run(&format!("{}-save", program(family)), &["-t", name], "")?;
                tables.push(parse(family, &saved));
            }
        }
        Ok(tables)
    })
}

/// Applies iptables `commands`, one per line, to the filter table in one transaction.
pub(super) fn load(namespace: &Namespace, family: u8, commands: &str) -> Result<(), KernelError> {
    let program = format!("{}-restore", program(family));
    let script = format!("*{TABLE}\n{commands}\nCOMMIT\n");
    namespace.run(|| run(&program, &["--noflush", "--wait=2"], &script).map(drop))
}

pub(super) fn program(family: u8) -> &'static str {
    if family == NFPROTO_IPV6 { "ip6tables-legacy" } else { "iptables-legacy" }
}

const TABLE: &str = "filter";

/// Parses the output of `iptables-save`.
pub(super) fn parse(family: u8, saved: &str) -> Table {
    let mut table = Table { family, name: TABLE.into(), is_legacy: true, ..Table::default() };
    for line in saved.lines() {
        match words(line).as_slice() {
            ["-A", name, options @ ..] => {
                let rule = parse_rule(options, &table);
                table.chains.entry((*name).into()).or_default().rules.push(rule);
            }
            [name] if name.starts_with('*') => table.name = name[1..].into(),
            [name, policy, ..] if name.starts_with(':') => {
                let chain = parse_chain(&table.name, &name[1..], policy);
                table.chains.insert(name[1..].into(), chain);
            }
            _ => {}
        }
    }
    table
}

fn parse_chain(table: &str, name: &str, policy: &str) -> Chain {
    let hook = match (table, name) {
        (TABLE, "INPUT") => Some(NF_INET_LOCAL_IN),
        (TABLE, "FORWARD") => Some(NF_INET_FORWARD),
        (TABLE, "OUTPUT") => Some(NF_INET_LOCAL_OUT),
        _ => None,
    };
    let is_inbound = match name {
        "PREROUTING" | "INPUT" => Some(true),
        "OUTPUT" | "POSTROUTING" => Some(false),
        _ => None,
    };

    let stage = hook.map(|hook| (hook, 0));
    Chain { hook, stage, is_inbound, drops: policy == "DROP", ..Chain::default() }
}

/// Splits a line at spaces outside double quotes. The quotes are kept.
fn words(line: &str) -> Vec<&str> {
    let mut quoted = false;
    let mut escaped = false;
    let words = line.split(|c| {
        quoted ^= c == '"' && !escaped;
        escaped = c == '\\' && !escaped;
        c == ' ' && !quoted
    });
    words.filter(|word| !word.is_empty()).collect()
}

/// Parses the options of an `-A` line, such as `! -i lo -p udp --dport 53 -j ACCEPT`. A `!` negates
/// the next option. An unknown match or target becomes [`Test::OTHER`].
fn parse_rule(options: &[&str], table: &Table) -> Rule {
    let mut rule = Rule { text: options.join(" "), ..Rule::default() };
    let mut words = options.iter().copied().peekable();
    let mut negated = false;

    while let Some(option) = words.next() {
        if option == "!" {
            negated = true;
            continue;
        }

        let value = words.next_if(|word| !word.starts_with(['-', '!'])).unwrap_or_default();

        // Note the matches and targets that conflict with the fast path or with routing by mark.
        rule.inspects |= option == "-m" && XT_INSPECTING.contains(&value);
        rule.checks_source |= matches!((option, value), ("-m", "rpfilter") | ("-j", "FLOWOFFLOAD"));
        rule.alters |= option == "-j" && XT_ALTERING.contains(&value);

        match option {
            "-j" | "-g" => {
                parse_target(&mut rule, option, value, table);
                // Stop parsing, because the remaining options configure the target and match
                // nothing.
                break;
            }
            // These modules test nothing by themselves. Their options follow.
            "-m" if ["comment", "tcp", "udp", "multiport", "conntrack", "state"]
                .contains(&value) => {}
            "--comment" => rule.is_marked = value.trim_matches('"') == MARK,
            "-i" | "-o" => {
                rule.matches_output = option == "-o";
                // A trailing `+` matches a prefix. An exact name includes its terminating NUL.
                let name = value.strip_suffix('+').map_or_else(|| format!("{value}\0"), Into::into);
                let test = Test::equals(Key::InterfaceName, name.as_bytes(), negated);
                rule.tests.push(Test { is_output: rule.matches_output, ..test });
            }
            _ => rule.tests.push(parse_match(option, value, negated)),
        }
        negated = false;
    }
    rule
}

/// Records the `target` of a `-j` or `-g` option in `rule`. A target that is neither a known
/// verdict nor a chain of `table` adds an unknown test, because its effect is not modelled.
fn parse_target(rule: &mut Rule, option: &str, target: &str, table: &Table) {
    match target {
        "ACCEPT" => rule.verdict = Verdict::Accept,
        "DROP" | "REJECT" => rule.verdict = Verdict::Drop,
        "RETURN" => rule.verdict = Verdict::Return,
        "LOG" | "NFLOG" => rule.logs = true,
        _ if !table.chains.contains_key(target) => rule.tests.push(Test::OTHER),
        _ if option == "-j" => rule.verdict = Verdict::Jump(target.into()),
        _ => rule.verdict = Verdict::Goto(target.into()),
    }
}

/// Parses a match on an address, the protocol, a port or the connection.
fn parse_match(option: &str, value: &str, negated: bool) -> Test {
    match option {
        "-s" | "-d" => match value.parse() {
            Ok(subnet) => address(subnet, option == "-s", negated),
            Err(_) => Test::OTHER,
        },
        "-p" => {
            let protocol = match value {
                "tcp" => libc::IPPROTO_TCP as u8,
                "udp" => libc::IPPROTO_UDP as u8,
                // weft evaluates only TCP and UDP packets, so 0 can stand for every other protocol.
                _ => 0,
            };
            Test::equals(Key::Protocol, &[protocol], negated)
        }
        "--dport" | "--dports" | "--ports" | "--ctorigdstport" => {
            let ranges = value.split(',').filter_map(|range| {
                let (low, high) = range.split_once(':').unwrap_or((range, range));
                Some((low.parse().ok()?, high.parse().ok()?))
            });
            let key = if option == "--ctorigdstport" { Key::OriginalPort } else { Key::Port };
            Test { key, ..Test::ports(ranges, negated) }
        }
        "--ctdir" => Test::equals(Key::Direction, &[0], value == "REPLY"),
        "--ctstate" | "--state" => {
            let listed =
                XT_STATES.iter().filter(|(name, _)| value.split(',').any(|state| state == *name));
            Test::states(listed.map(|(_, bit)| bit).sum(), negated)
        }
        _ => Test::OTHER,
    }
}

fn address(subnet: IpNet, is_source: bool, negated: bool) -> Test {
    // The offsets of the addresses in the IP header.
    let (source, destination) = if subnet.addr().is_ipv4() { (12, 16) } else { (8, 24) };
    let key = Key::Address(if is_source { source } else { destination });
    let mask = Some(octets(subnet.netmask()));
    Test { mask, ..Test::equals(key, &octets(subnet.network()), negated) }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Builds a table from `iptables-save` lines, separated by semicolons.
    pub(in super::super) fn table(lines: &str) -> Table {
        parse(NFPROTO_IPV4, &lines.replace(';', "\n"))
    }

    #[test]
    fn quoted_text_is_not_parsed_as_options() {
        let table = table(r#":INPUT DROP; -A INPUT -m comment --comment "a \" -j DROP" -j ACCEPT"#);
        let rule = &table.chains["INPUT"].rules[0];
        assert_eq!((&rule.verdict, rule.tests.len()), (&Verdict::Accept, 0));
    }
}
