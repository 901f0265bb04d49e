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

    // Copy the directives that applied to the Docker driver. If two directives have the same
    // target, the later one wins. So order the copies from the least to the most specific, and end
    // with the user's own filter.
    let mut directives = Vec::from_iter(filter.split(',').map(str::trim).map(split_target));
    directives.sort_by_key(|(target, _)| target.len());
    let copies = directives.into_iter().filter_map(|(target, rest)| {
        let new_target = new_driver_target(target)?;
        Some(format!("{new_target}{rest},"))
    });
    String::from_iter(copies) + &filter
}

/// Splits a directive into its target and the rest: `weft=debug` gives `weft` and `=debug`.
fn split_target(directive: &str) -> (&str, &str) {
    directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))
}

/// Returns the target that selects the same modules of the Docker driver as `target` did at the
/// driver's old path. Returns `None` if `target` needs no translation.
fn new_driver_target(target: &str) -> Option<String> {
    // A prefix such as `weft_daemon` included the whole driver, but no longer does.
    if OLD_DRIVER_PATH.starts_with(target) && !DRIVER_PATH.starts_with(target) {
        return Some(DRIVER_PATH.to_owned());
    }
    let submodule = target.strip_prefix(OLD_DRIVER_PATH)?;
    Some(format!("{DRIVER_PATH}{submodule}"))
}

const DRIVER_PATH: &str = "weft_docker";
const OLD_DRIVER_PATH: &str = "weft_daemon::engines::docker";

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
