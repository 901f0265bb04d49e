//! The top-level domains of the public DNS, as of December 2026. Used to detect network names that
//! overlap public domains.

use std::{collections::HashSet, sync::LazyLock};

/// Returns whether `label` is a public top-level domain, such as `dev`.
pub(crate) fn is_top_level_domain(label: &str) -> bool {
    TOP_LEVEL_DOMAINS.contains(label)
}

static TOP_LEVEL_DOMAINS: LazyLock<HashSet<&str>> =
    LazyLock::new(|| include_str!("top_level_domains.txt").split_ascii_whitespace().collect());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_network_names_are_classified() {
        for label in ["app", "dev", "net", "shop", "de", "xn--p1ai"] {
            assert!(is_top_level_domain(label), "{label}");
        }
        for label in ["back", "internal", "frontend", "db", "", "ap"] {
            assert!(!is_top_level_domain(label), "{label}");
        }
    }
}
