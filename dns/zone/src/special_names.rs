//! Detects container names that libc resolves without DNS, so that the agent can reject or report
//! them.

/// Returns the reason why applications never send a DNS query for `name`, or `None` if they do.
///
/// libc parses a plain number as an IPv4 address (inet_aton(3)) and resolves `localhost` itself.
pub fn why_never_asked(name: &str) -> Option<&'static str> {
    let number = match name.strip_prefix("0x") {
        Some(digits) => u32::from_str_radix(digits, 16).ok(),
        None if name.len() > 1 && name.starts_with('0') => u32::from_str_radix(name, 8).ok(),
        None => name.parse().ok(),
    };
    match name {
        "localhost" => Some("applications resolve it to the container's own loopback address"),
        _ if number.is_some() => Some("applications parse it as an IPv4 address"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_names_and_localhost_bypass_dns() {
        for name in ["1234", "0", "0x7f", "0177", "4294967295", "localhost"] {
            assert!(why_never_asked(name).is_some(), "{name}");
        }
        for name in ["web", "089", "4294967296", "424242424242", "0xyz", "1a", "localhost2"] {
            assert!(why_never_asked(name).is_none(), "{name}");
        }
    }
}
