//! Confines IP forwarding to weft's networks on a host where only weft has enabled it.
//!
//! The kernel treats any non-zero forwarding sysctl as enabled. weft writes [`ENABLED_BY_WEFT`], and
//! drops other forwarded traffic for as long as it reads that value back. An operator or a program
//! that needs forwarding writes 1, which lifts the restriction. Docker also sees a value other than
//! 1, so it sets its `FORWARD` policy as it would without weft.

use std::fs;

use crate::{
    Namespace, NamespaceError,
    rules::Confinement,
    sys::sysctl::{Assign, ENABLED_BY_WEFT},
};

impl Confinement {
    /// Returns the confinement that applies once forwarding is enabled in the `wanted` families,
    /// IPv4 and IPv6.
    pub(crate) fn read(host: &Namespace, wanted: [bool; 2]) -> Result<Self, NamespaceError> {
        host.run(|| {
            let is_confined = |path, wanted| {
                value(path).is_some_and(|value| value == ENABLED_BY_WEFT || wanted && value == "0")
            };
            let v4 = is_confined("net/ipv4/ip_forward", wanted[0]);
            let v6 = is_confined("net/ipv6/conf/all/forwarding", wanted[1]);
            let links = v4.then(|| fs::read_dir("/proc/sys/net/ipv4/conf").ok()).flatten();
            let links = links.into_iter().flatten();
            let names = links.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
            let exempt = names.filter(|name| value(&path_of(name)).as_deref() == Some("1"));
            Ok(Self { v4, v6, exempt: exempt.collect() })
        })
    }

    /// Returns the assignments that restore the operator's settings, which enabling forwarding for
    /// the whole host overwrites.
    pub(crate) fn restore(&self) -> impl Iterator<Item = Assign> {
        self.exempt.iter().map(|name| Assign { path: path_of(name), value: "1".into() })
    }
}

fn path_of(interface: &str) -> String {
    format!("net/ipv4/conf/{interface}/forwarding")
}

fn value(path: &str) -> Option<String> {
    Some(fs::read_to_string(format!("/proc/sys/{path}")).ok()?.trim().to_owned())
}
