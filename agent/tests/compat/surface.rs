//! Flags, configuration keys, finding ids, labels and installer options.

use std::{fs, path::Path};

use clap::{Command, CommandFactory as _};
use weft_api::types::FindingId;
use weft_cli::Cli;
use weft_host::config::Config;

use crate::snapshot::{self, Lines, workspace};

#[test]
fn commands_and_flags_are_kept() -> anyhow::Result<()> {
    let (mut command, mut lines) = (Cli::command(), Lines::new());
    command.build();
    list_arguments(&command, "weft", &mut lines);
    snapshot::check("flags", &lines)
}

#[test]
fn config_keys_are_kept() -> anyhow::Result<()> {
    // serde's error for an unknown key lists every accepted key, aliases included.
    let error = toml::from_str::<Config>("unknown = 1").unwrap_err();
    let keys = error.message().split('`').skip(3).step_by(2);
    snapshot::check("config-keys", &keys.map(str::to_owned).collect())
}

#[test]
fn finding_ids_are_kept() -> anyhow::Result<()> {
    let ids = FindingId::ALL.iter().map(|id| format!("{} {}", id.as_str(), id.severity().as_str()));
    snapshot::check("findings", &ids.collect())
}

#[test]
fn installer_options_are_kept() -> anyhow::Result<()> {
    let script = fs::read_to_string(workspace().join("deploy/install.sh"))?;
    let patterns = script.lines().filter_map(|line| Some(line.trim().split_once(") ")?.0));
    let options = patterns.flat_map(|pattern| pattern.split(" | "));
    let options = options.filter(|option| option.starts_with('-') && *option != "-*");
    snapshot::check("installer-options", &options.map(str::to_owned).collect())
}

/// Container labels, driver options and private protocol constants exist only as string literals.
#[test]
fn labels_and_protocol_strings_are_kept() -> anyhow::Result<()> {
    let mut lines = Lines::new();
    for component in ["agent", "dns", "gossip", "vxlan"] {
        list_literals(&workspace().join(component), &mut lines)?;
    }
    snapshot::check("literals", &lines)
}

fn list_arguments(command: &Command, path: &str, lines: &mut Lines) {
    lines.insert(path.to_owned());
    let inherited = |argument: &&clap::Arg| argument.is_global_set() && path != "weft";
    let arguments = command.get_arguments().filter(|argument| !inherited(argument));
    for argument in arguments.filter(|argument| argument.get_id() != "help") {
        let longs =
            argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        let mut names: Vec<_> = longs.map(|long| format!("--{long}")).collect();
        names.extend(argument.get_short().map(|short| format!("-{short}")));
        names.extend(argument.get_index().map(|index| format!("<{index}>")));

        let values = argument.get_num_args().unwrap_or_default();
        let mut facts = vec![format!("takes {values} values")];
        facts.extend((!argument.is_required_set()).then(|| "is optional".to_owned()));
        facts.extend(argument.is_global_set().then(|| "is global".to_owned()));
        facts.extend(argument.get_env().map(|name| format!("reads {}", name.display())));
        facts.extend(argument.get_value_delimiter().map(|c| format!("splits at {c}")));
        if matches!(argument.get_action(), clap::ArgAction::Append) {
            facts.push("is repeatable".to_owned());
        }
        if values.takes_values() {
            let defaults = argument.get_default_values().iter();
            facts.extend(defaults.map(|value| format!("defaults to {}", value.display())));
            let choices = argument.get_possible_values();
            facts.extend(choices.iter().map(|value| format!("accepts {}", value.get_name())));
        }
        for name in names {
            lines.extend(facts.iter().map(|fact| format!("{path} {name} {fact}")));
        }
    }
    for subcommand in command.get_subcommands().filter(|sub| sub.get_name() != "help") {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            list_arguments(subcommand, &format!("{path} {name}"), lines);
        }
    }
}

/// Adds the `weft.*` keys and the constants that start with `weft`, skipping test code.
fn list_literals(path: &Path, lines: &mut Lines) -> anyhow::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if ["tests", "tests.rs", "examples", "target"].contains(&name.as_ref()) {
        return Ok(());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| list_literals(&entry?.path(), lines));
    }
    if !name.ends_with(".rs") {
        return Ok(());
    }
    let source = fs::read_to_string(path)?;
    let code = source.lines().take_while(|line| *line != "mod tests {");
    for line in code.filter(|line| !line.trim_start().starts_with("//")) {
        for &[before, literal] in line.split('"').collect::<Vec<_>>().as_chunks().0 {
            let prefixes = ["weft.", "com.docker.", "prometheus.io"];
            let is_key = prefixes.iter().any(|prefix| literal.starts_with(prefix));
            let is_constant = before.ends_with('b') || before.contains("const ");
            if (is_key && !literal.contains([' ', '=']))
                || (is_constant && literal.starts_with("weft"))
            {
                lines.insert(format!("\"{}\"", literal.split('{').next().unwrap_or_default()));
            }
        }
    }
    Ok(())
}
