//! Groups the top-level commands by task in `weft --help`.
//!
//! clap prints all subcommands in one list, so this module builds a help template with one section
//! per group. The descriptions come from the commands' own definitions.

use clap::Subcommand as _;

use super::Command;

/// The heading of each group and the names of its commands, in display order. The last group has
/// the commands that a new user does not need, because other commands cover their tasks.
pub(crate) const GROUPS: [(&str, &[&str]); 8] = [
    ("Setup", &["up", "install", "uninstall", "purge", "completion", "version"]),
    ("Cluster", &["node", "token", "issuer", "authority", "backup"]),
    ("Network", &["network", "policy", "apply", "export", "expose", "hide"]),
    ("Container", &["run", "attach", "detach", "ps", "inspect", "port", "drain", "compose"]),
    ("Service", &["service", "publish", "unpublish"]),
    ("Monitoring", &["status", "top", "flows", "dashboard", "events"]),
    ("Troubleshooting", &["check", "ping", "trace", "why", "bundle"]),
    ("Other", &["init", "join", "agent", "docker", "nodes", "resolve"]),
];

/// The line between two groups. It contains a space because scripts read the command list from
/// `Commands:` to the first empty line.
const GROUP_SEPARATOR: &str = "\n \n";

/// Returns the help template of the root command.
pub(crate) fn template() -> String {
    let root = Command::augment_subcommands(clap::Command::new("weft"));
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

    let row = |command: &clap::Command| {
        let about = command.get_about().map_or_default(ToString::to_string);
        format!("\n  {literal}{:width$}{literal:#}  {about}", command.get_name())
    };
    let groups = GROUPS.map(|(heading, names)| {
        let rows: String =
            names.iter().filter_map(|name| root.find_subcommand(name)).map(row).collect();
        format!("{header}{heading} Commands:{header:#}{rows}")
    });
    format!(
        "{{about-with-newline}}\n\
         {{usage-heading}} {{usage}}\n\n\
         {}\n\n\
         {header}Options:{header:#}\n\
         {{options}}{{after-help}}\n\n\
         Run `weft help COMMAND` for details of a command.",
        groups.join(GROUP_SEPARATOR)
    )
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(clap::Command::get_name).collect();
        let mut grouped = grouped_commands();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn command_list_has_no_empty_line() {
        let help = Cli::command().render_long_help().to_string();
        let (_, rest) = help.split_once("Commands:\n").unwrap();
        let (list, _) = rest.split_once("\n\n").unwrap();
        let rows = list.lines().filter_map(|line| line.strip_prefix("  ")?.split_once(' '));
        assert_eq!(rows.map(|(name, _)| name).collect::<Vec<_>>(), grouped_commands(), "{help}");
    }

    fn grouped_commands() -> Vec<&'static str> {
        GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect()
    }
}
