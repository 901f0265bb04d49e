//! Sends the agent's log to the systemd journal or to standard error.

mod journal;

use std::io::IsTerminal as _;

use tracing_subscriber::{EnvFilter, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use self::journal::Journal;

/// Installs the global logger. `WEFT_LOG` sets the filter.
pub fn start() {
    let directives = std::env::var("WEFT_LOG").map(|text| with_crate_names(&text));
    let filter = directives.ok().and_then(|text| EnvFilter::try_new(text).ok());
    // aya warns of each kernel feature that it finds missing. The agent reports those that matter.
    let filter = filter.unwrap_or_else(|| EnvFilter::new("info,aya=error"));

    let journal = Journal::behind_stderr();
    let stderr_layer = journal.is_none().then(|| {
        let stderr = std::io::stderr;
        tracing_subscriber::fmt::layer().with_writer(stderr).with_ansi(stderr().is_terminal())
    });
    tracing_subscriber::registry().with(filter).with(journal).with(stderr_layer).init();
}

/// Translates the components that the troubleshooting guide lists to the crates that log for them.
/// `weft_agent` is the daemon with its Docker driver, and `weft_seal` is the encrypted tunnel.
fn with_crate_names(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',').map(str::trim) {
        if directive.split('=').next() == Some("weft_agent") {
            // Of two directives for one target, the later wins. Put this one first, so that it
            // does not override the user's own directive for the driver.
            directives.insert(0, directive.replace("weft_agent", "weft_docker"));
        }
        directives.push(
            directive.replace("weft_agent", "weft_daemon").replace("weft_seal", "weft_tunnel"),
        );
    }
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn seal_selects_the_tunnel() {
        assert_eq!(with_crate_names("info,weft_seal=debug"), "info,weft_tunnel=debug");
    }

    #[test]
    fn agent_selects_the_daemon_and_its_docker_driver() {
        for (filter, of_daemon, of_driver) in [
            ("debug", true, true),
            ("info,weft_gossip=debug", false, false),
            ("info,weft_agent=debug", true, true),
            ("info,weft_docker=debug", false, true),
            ("weft_docker=warn,weft_agent=debug", true, false),
        ] {
            let parsed = EnvFilter::try_new(with_crate_names(filter)).unwrap();
            let _guard =
                tracing::subscriber::set_default(tracing_subscriber::registry().with(parsed));
            let enabled = [
                tracing::enabled!(target: "weft_daemon::control", Level::DEBUG),
                tracing::enabled!(target: "weft_docker::driver", Level::DEBUG),
            ];
            assert_eq!(enabled, [of_daemon, of_driver], "{filter}");
        }
    }
}
