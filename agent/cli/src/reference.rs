//! Generates `docs/reference/cli.md` from the clap definitions and checks that the file is current.

use std::{env, fs, path::Path};

use clap::{Arg, ArgAction, Command, CommandFactory as _};

use super::{Cli, help::GROUPS};

const INTRODUCTION: &str = "\
# CLI reference

<!-- Generated from agent/cli. Update it with: make docs -->

This page lists every `weft` command. `weft help COMMAND` prints the same information.
";

const CONVENTIONS: &str = "
Every command that takes a `NETWORK` argument also accepts it as `--network NETWORK`.

## JSON output

With `--format json`, a command prints one JSON value to standard output, and any other text to
standard error. Commands that remove objects print `{\"removed\": [NAME, ...]}`. `weft drain`,
`weft compose logs` and `--watch` print one value for each update, and `weft expose` prints one for
each network. The option does not affect `weft completion`, `weft bundle -` or the output of a
command under `weft run` or `weft compose exec`.

## Exit codes

| Code | Meaning |
|---|---|
| 0 | The command succeeded. |
| 1 | The command failed, or the agent rejected the request. |
| 2 | The command line is invalid. |
| 3 | The agent is unreachable, has responded to nothing for 10 s, or has not completed a request in 2 minutes. |
| 4 | `weft drain` timed out. |
| 5 | `weft status` reported a finding, `weft compose check` a problem, or a check of `weft check`, `ping` or `trace` failed. |
| 6 | The state directory is a clone or an old copy. |
| 78 | Under systemd, the agent's configuration is invalid. The unit does not restart it. |
| 101 | An internal error occurred. |

`weft run` exits with the status of its command, or with 128 plus the number of the signal that ended it.
`weft compose exec` also exits with the status of its command.
";

#[test]
fn cli_reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/cli.md");
    let expected = page();
    if env::var_os("WEFT_WRITE_DOCS").is_some_and(|value| value == "1") {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, &expected).unwrap();
    }
    let actual = fs::read_to_string(&path).unwrap_or_default();
    let difference = expected.lines().zip(actual.lines()).find(|(new, old)| new != old);
    assert!(
        actual == expected,
        "docs/reference/cli.md is stale or missing; run this test with WEFT_WRITE_DOCS=1 to \
         update it (first difference: {difference:?})"
    );
}

fn page() -> String {
    let mut root = Cli::command();
    root.build();

    let mut page = INTRODUCTION.to_owned();
    page += "\n| Task | Commands |\n|---|---|\n";
    for (heading, names) in GROUPS {
        let links: Vec<_> = names.iter().map(|name| format!("[`{name}`](#weft-{name})")).collect();
        page += &format!("| {heading} | {} |\n", links.join(", "));
    }
    page += "\n## Global options\n";
    page += &table("Option", root.get_arguments().filter(|arg| arg.is_global_set()));
    page += CONVENTIONS;
    for (heading, names) in GROUPS {
        page += &format!("\n## {heading} commands\n");
        page.extend(names.iter().map(|name| section(root.find_subcommand(name).unwrap(), "weft")));
    }
    page
}

/// Renders a command and its visible subcommands. `parent` is the command line that precedes it.
fn section(command: &Command, parent: &str) -> String {
    let name = format!("{parent} {}", command.get_name());
    let about = command.get_long_about().or_else(|| command.get_about());
    let about = about.unwrap_or_else(|| panic!("{name} has no description")).to_string();
    let paragraphs: Vec<String> = about.split("\n\n").map(sentence).collect();
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ");
    let mut text =
        format!("\n### {name}\n\n{}\n\n```text\n{usage}\n```\n", paragraphs.join("\n\n"));

    // Leave out the global options, which the page lists once at the top.
    let own = |arg: &&Arg| !arg.is_hide_set() && !arg.is_global_set() && arg.get_id() != "help";
    let args = || command.get_arguments().filter(own);
    text += &table("Argument", args().filter(|arg| arg.is_positional()));
    text += &table("Option", args().filter(|arg| !arg.is_positional()));

    if let Some(after_help) = command.get_after_help().map(ToString::to_string) {
        let examples = after_help.strip_prefix("Examples:\n");
        let examples = examples.unwrap_or_else(|| panic!("{name} lacks the Examples heading"));
        let lines: Vec<&str> = examples.lines().map(str::trim_start).collect();
        text += &format!("\nExamples:\n\n```text\n{}\n```\n", lines.join("\n"));
    }

    let visible = |sub: &&Command| !sub.is_hide_set() && sub.get_name() != "help";
    text.extend(command.get_subcommands().filter(visible).map(|sub| section(sub, &name)));
    text
}

/// Renders a table of `args`, or nothing if there are none.
fn table<'a>(heading: &str, args: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = args.map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| {heading} | Description |\n|---|---|\n{rows}") }
}

fn row(arg: &Arg) -> String {
    // An option without a long name already prints as its short one.
    let short = arg.get_short().filter(|_| arg.get_long().is_some());
    let short = short.map_or_default(|short| format!("-{short}, "));
    let help = arg.get_long_help().or_else(|| arg.get_help());
    let help = help.unwrap_or_else(|| panic!("{arg} has no description")).to_string();
    let mut sentences = vec![sentence(&help.replace("\n\n", " "))];
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values = values.iter().map(|value| format!("`{}`", value.get_name()));
        sentences.extend(list("Values", values));
        let defaults = arg.get_default_values().iter();
        sentences.extend(list("Default", defaults.map(|value| format!("`{}`", value.display()))));
    }
    let variable = arg.get_env().map(|name| format!("`{}`", name.display()));
    sentences.extend(list("Environment variable", variable));
    let is_repeatable = !arg.is_positional() && matches!(arg.get_action(), ArgAction::Append);
    if is_repeatable && !help.contains("Repeatable") {
        sentences.push("Can be repeated.".to_owned());
    }
    let cells = [format!("`{short}{arg}`"), sentences.join(" ")];
    format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
}

/// Formats `items` as `Label: a, b.`, or returns `None` if there are none.
fn list(label: &str, items: impl IntoIterator<Item = String>) -> Option<String> {
    let items: Vec<String> = items.into_iter().collect();
    (!items.is_empty()).then(|| format!("{label}: {}.", items.join(", ")))
}

/// Adds the final full stop that one-line help texts omit.
fn sentence(text: &str) -> String {
    format!("{}.", text.trim_end_matches('.'))
}
