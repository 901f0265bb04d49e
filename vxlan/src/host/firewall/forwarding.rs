//! Confines IP forwarding to weft's networks on a host where only weft has enabled it.
//!
//! The kernel treats any non-zero forwarding sysctl as enabled. weft writes [`ENABLED_BY_WEFT`],
//! and drops other forwarded traffic for as long as it reads that value back. An operator or a
//! program that needs forwarding writes 1, which lifts the restriction. Docker also sees a value
//! other than 1, so it sets its `FORWARD` policy as it would without weft.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::{Duration, Instant},
};

use weft_model::CollectTree as _;

use crate::{
    Namespace, NamespaceError,
    rules::Confinement,
    sys::sysctl::{Assign, ENABLED_BY_WEFT},
};

/// The forwarding sysctls of IPv4 and IPv6.
const SYSCTLS: [&str; 2] = ["net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"];
/// The time for which a reset is reported. Configuration management often runs every half hour.
const RESET_REPORTED_FOR: Duration = Duration::from_hours(1);

/// Notices when another program turns off forwarding that weft needs.
#[derive(Debug)]
pub(crate) struct Resets {
    /// The families in which forwarding was needed and on after the last pass.
    enabled: [bool; 2],
    /// The time of each sysctl's last reset.
    last: BTreeMap<&'static str, Instant>,
}

impl Resets {
    /// Starts from the values that a previous agent left, so that a reset before the first pass
    /// counts.
    pub(crate) fn new(host: &Namespace) -> Result<Self, NamespaceError> {
        let Confinement { v4, v6, .. } = Confinement::read(host, [false; 2])?;
        Ok(Self { enabled: [v4, v6], last: BTreeMap::new() })
    }

    /// Returns whether forwarding has been turned off since the last pass.
    pub(crate) fn poll(&self, host: &Namespace) -> bool {
        let is_off = |(path, enabled)| enabled && value(path).as_deref() == Some("0");
        let read = || Ok::<_, NamespaceError>(SYSCTLS.into_iter().zip(self.enabled).any(is_off));
        self.enabled.contains(&true) && host.run(read).unwrap_or(false)
    }

    /// Records a pass that made the assignments `ops`, and left forwarding on in `enabled`.
    pub(crate) fn record(&mut self, ops: &[Assign], enabled: [bool; 2]) {
        for (path, was_enabled) in SYSCTLS.into_iter().zip(self.enabled) {
            if was_enabled && ops.iter().any(|op| op.path == path) {
                self.last.insert(path, Instant::now());
            }
        }
        self.enabled = enabled;
    }

    /// Returns the names of the sysctls that were reset recently, unless the operator has since
    /// enabled forwarding or weft no longer needs it.
    pub(crate) fn recent(&mut self, wanted: [bool; 2], now: &Confinement) -> Vec<String> {
        for (family, is_confined) in [now.v4, now.v6].into_iter().enumerate() {
            self.enabled[family] &= wanted[family];
            if !(wanted[family] && is_confined) {
                self.last.remove(SYSCTLS[family]);
            }
        }
        self.last.retain(|_, at| at.elapsed() < RESET_REPORTED_FOR);
        self.last.keys().map(|path| path.replace('/', ".")).collect()
    }
}

impl Confinement {
    /// Returns the confinement that applies once forwarding is enabled in the `wanted` families,
    /// IPv4 and IPv6.
    pub(crate) fn read(host: &Namespace, wanted: [bool; 2]) -> Result<Self, NamespaceError> {
        host.run(|| {
            let is_confined = |path, is_wanted: bool| match value(path).as_deref() {
                // Forwarding is off, so weft will be the one that enables it.
                Some("0") => is_wanted,
                current => current == Some(ENABLED_BY_WEFT),
            };
            let v4 = is_confined(SYSCTLS[0], wanted[0]);
            let v6 = is_confined(SYSCTLS[1], wanted[1]);

            let exempt = if v4 { operator_forwarding_interfaces() } else { BTreeSet::new() };
            Ok(Self { v4, v6, exempt })
        })
    }

    /// Returns the assignments that restore the operator's per-interface forwarding settings. The
    /// kernel overwrites those when weft enables forwarding for the whole host.
    pub(crate) fn restore(&self) -> impl Iterator<Item = Assign> {
        self.exempt.iter().map(|name| Assign { path: path_of(name), value: "1".into() })
    }
}

/// Lists the interfaces on which the operator or another program has enabled IPv4 forwarding.
fn operator_forwarding_interfaces() -> BTreeSet<String> {
    let entries = fs::read_dir("/proc/sys/net/ipv4/conf").into_iter().flatten();
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.filter(|name| value(&path_of(name)).as_deref() == Some("1")).collect_tree()
}

fn path_of(interface: &str) -> String {
    format!("net/ipv4/conf/{interface}/forwarding")
}

fn value(path: &str) -> Option<String> {
    Some(fs::read_to_string(format!("/proc/sys/{path}")).ok()?.trim().to_owned())
}
