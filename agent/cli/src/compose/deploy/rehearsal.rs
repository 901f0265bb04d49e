//! Reads what `docker compose up --dry-run` would do. Performs no I/O.
//!
//! Only Compose knows all of its reasons to replace a container. Its older releases have no JSON
//! for this, so the events come from lines such as `Container shop-web-1 Recreate`.

use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Rehearsal {
    running: BTreeSet<String>,
    replaced: BTreeSet<String>,
    /// Whether a network's settings have changed, which stops all of its containers.
    pub(super) replaces_network: bool,
}

impl Rehearsal {
    pub(super) fn parse(output: &str) -> Self {
        let mut rehearsal = Self::default();
        let mut stopped = BTreeSet::new();
        for line in output.lines() {
            let words = Vec::from_iter(line.split_whitespace());
            let start = words.iter().position(|word| ["Container", "Network"].contains(word));
            match words[start.unwrap_or(words.len())..] {
                ["Container", name, "Running", ..] => drop(rehearsal.running.insert(name.into())),
                ["Container", name, "Recreate" | "Removing", ..] => {
                    rehearsal.replaced.insert(name.into());
                }
                ["Container", name, "Stopping", ..] => drop(stopped.insert(name.to_owned())),
                ["Network", _, "Removing" | "Removed", ..] => rehearsal.replaces_network = true,
                _ => {}
            }
        }

        // Otherwise Compose only stops the dependents with `restart: true`, which are up to date.
        if rehearsal.replaces_network {
            rehearsal.replaced.extend(stopped);
        } else {
            rehearsal.running.extend(stopped);
        }
        rehearsal
    }

    pub(super) fn replaces(&self, container: &str) -> bool {
        self.replaced.contains(container)
    }

    /// Returns whether a running container is known to be up to date. Output that cannot be read
    /// thus leads to an update, and never to stale code.
    pub(super) fn keeps(&self, container: &str) -> bool {
        self.running.contains(container) && !self.replaces(container)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_confirmed_container_is_kept() {
        let rehearsal = Rehearsal::parse(
            " DRY-RUN MODE -  Container shop-db-1  Running
              Container shop-api-1 Recreate
              Container shop-web-1 Stopping",
        );

        let kept =
            ["db", "api", "web", "cron"].map(|name| rehearsal.keeps(&format!("shop-{name}-1")));
        assert_eq!(kept, [true, false, true, false]);
    }

    #[test]
    fn new_network_replaces_its_containers() {
        let rehearsal =
            Rehearsal::parse("Container shop-web-1 Stopping\nNetwork shop_default Removed");

        assert!(rehearsal.replaces_network && rehearsal.replaces("shop-web-1"));
    }
}
