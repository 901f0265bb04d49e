//! Sends the agent's log to the systemd journal or to standard error.

mod journal;

use std::io::IsTerminal as _;

use tracing_subscriber::{EnvFilter, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use self::journal::Journal;

/// Installs the global logger. `WEFT_LOG` sets the filter.
pub fn start() {
    let directives = std::env::var("WEFT_LOG").map(|text| with_current_paths(&text));
    let filter = directives.ok().and_then(|text| EnvFilter::try_new(text).ok());
    let filter = filter.unwrap_or_else(|| EnvFilter::new("info"));

    let journal = Journal::behind_stderr();
    let stderr_layer = journal.is_none().then(|| {
        let stderr = std::io::stderr;
        tracing_subscriber::fmt::layer().with_writer(stderr).with_ansi(stderr().is_terminal())
    });
    tracing_subscriber::registry().with(filter).with(journal).with(stderr_layer).init();
}

/// Translates a filter that names the modules of an earlier release. The daemon was part of
/// `weft_agent` until 0.4.0, and the Docker driver was part of the daemon until 0.5.0.
fn with_current_paths(filter: &str) -> String {
    let filter = filter.replace("weft_agent", "weft_daemon");

    // Split each directive into its target and the rest, such as `=debug`.
    let mut directives = Vec::from_iter(filter.split(',').map(str::trim).map(|directive| {
        directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))
    }));

    // For each directive that covered the driver's old path, add one for its new path. If two
    // directives have the same target, the later one wins. So add them from the least to the most
    // specific, and end with the user's own filter.
    directives.sort_by_key(|(target, _)| target.len());
    let mut added = Vec::new();
    for (target, rest) in directives {
        let covers_only_old_path =
            RELEASED_DRIVER.starts_with(target) && !DRIVER.starts_with(target);
        if covers_only_old_path {
            added.push(format!("{DRIVER}{rest},"));
        } else if let Some(module) = target.strip_prefix(RELEASED_DRIVER) {
            added.push(format!("{DRIVER}{module}{rest},"));
        }
    }
    String::from_iter(added) + &filter
}

const DRIVER: &str = "weft_docker";
const RELEASED_DRIVER: &str = "weft_daemon::engines::docker";

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn released_paths_select_the_docker_driver() {
        for (filter, of_driver, of_plugin) in [
            ("debug", true, true),
            ("info,weft_gossip=debug", false, false),
            ("weft_agent=debug", true, true),
            ("weft_daemon", true, true),
            ("weft=debug,weft_daemon=warn", false, false),
            ("weft_daemon::engines=debug,weft_daemon=warn", true, true),
            ("weft_daemon::engines::docker::driver::resync=debug", true, false),
            ("weft_daemon::engines::docker::plugin=debug", false, true),
            ("debug,weft_daemon::engines::docker::driver=off", false, true),
            ("weft_docker=warn,weft_daemon=debug", false, true),
        ] {
            let parsed = EnvFilter::try_new(with_current_paths(filter)).unwrap();
            let _guard =
                tracing::subscriber::set_default(tracing_subscriber::registry().with(parsed));
            let found = [
                tracing::enabled!(target: "weft_docker::driver::resync", Level::DEBUG),
                tracing::enabled!(target: "weft_daemon::engines::docker::plugin", Level::DEBUG),
            ];
            assert_eq!(found, [of_driver, of_plugin], "{filter}");
        }
    }
}
