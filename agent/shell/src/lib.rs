//! Builds the shell commands that messages suggest.
//!
//! Names and labels come from users and from other hosts, and operators paste these commands into a
//! root shell. Each value is therefore quoted, and stays one argument.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
};

use weft_model::{
    Cidr, DnsName, Domain, InterfaceName, Label, NodeId, PortRange, PortSpan, Protocol,
    QualifiedName, Selector, Subnet,
};

/// Builds a [`ShellCommand`] from a template, in which each `{}` takes one [`Argument`].
///
/// A test runs every template that starts with `weft` through the CLI's argument parser, so that
/// messages cannot suggest an invalid command.
#[macro_export]
macro_rules! command {
    ($template:literal $(, $argument:expr)* $(,)?) => {{
        // Check the number of arguments at compile time. `concat!` keeps a template from capturing
        // variables.
        let _ = format_args!(concat!($template) $(, stringify!($argument))*);
        $crate::ShellCommand::new($template, &[$(&$argument),*])
    }};
}

/// A command line for a POSIX shell.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct ShellCommand(String);

/// A value that a command accepts.
pub trait Argument {
    /// Returns the value as unquoted shell words: one word for each item of a list, and no word for
    /// `None`.
    fn words(&self) -> Vec<String>;
}

impl ShellCommand {
    /// Replaces each `{}` in `template` with the next argument, quoted. Call this through
    /// [`command!`](crate::command), which checks the number of arguments.
    pub fn new(template: &str, arguments: &[&dyn Argument]) -> Self {
        let mut line = String::new();
        let mut arguments = arguments.iter();

        for part in template.split_whitespace() {
            let mut next_words = || arguments.next().map_or_default(|argument| argument.words());
            if part == "{}" {
                for word in &next_words() {
                    push(&mut line, word);
                }
            } else if let Some((first, rest)) = part.split_once("{}") {
                // A part such as `{}:{}` stays one word, so a list in it is joined with commas.
                let mut word = first.to_owned();
                for literal in rest.split("{}") {
                    word.push_str(&next_words().join(","));
                    word.push_str(literal);
                }
                push(&mut line, &word);
            } else {
                line.extend([" ", part]);
            }
        }
        Self(line.trim_start().to_owned())
    }

    /// Appends `--NAME VALUE` for each word of `value`.
    #[must_use]
    pub fn option(mut self, name: &'static str, value: impl Argument) -> Self {
        for word in value.words() {
            self.0.extend([" --", name]);
            push(&mut self.0, &word);
        }
        self
    }

    /// Appends `--NAME` if `is_set`.
    #[must_use]
    pub fn flag(mut self, name: &'static str, is_set: bool) -> Self {
        if is_set {
            self.0.extend([" --", name]);
        }
        self
    }
}

impl fmt::Display for ShellCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Appends `word`, quoted if necessary. If it starts with a hyphen and follows an option, it is
/// joined to that option with `=`, because it would otherwise be parsed as another option.
fn push(line: &mut String, word: &str) {
    let follows_option = line.rsplit(' ').next().is_some_and(|last| last.starts_with("--"));
    line.push(if follows_option && word.starts_with('-') { '=' } else { ' ' });
    line.push_str(&quote(word));
}

/// Quotes `word` for a POSIX shell, unless it needs no quotes.
pub fn quote(word: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:@+=,%".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

macro_rules! single_words {
    ($($name:ty),*) => {$(
        impl Argument for $name {
            fn words(&self) -> Vec<String> {
                vec![self.to_string()]
            }
        }
    )*};
}

single_words!(str, String, u16, u32, u64, IpAddr, SocketAddr, std::path::Display<'_>);
single_words!(Cidr, DnsName, Domain, InterfaceName, Label, PortRange, PortSpan, Selector, Subnet);
single_words!(NodeId, NonZeroU16, Protocol, QualifiedName);

impl<T: Argument + ?Sized> Argument for &T {
    fn words(&self) -> Vec<String> {
        T::words(self)
    }
}

impl<T: Argument> Argument for Option<T> {
    fn words(&self) -> Vec<String> {
        self.as_slice().words()
    }
}

impl<T: Argument> Argument for Vec<T> {
    fn words(&self) -> Vec<String> {
        self.as_slice().words()
    }
}

impl<T: Argument> Argument for [T] {
    fn words(&self) -> Vec<String> {
        self.iter().flat_map(T::words).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    #[test]
    fn values_are_quoted_only_if_needed() {
        let (all, names) = (weft_model::Selector::default(), vec!["a b", "c"]);
        let allow = command!("weft policy allow {} --from {} --to {}", "app", all, "-x=1");
        assert_eq!(allow.to_string(), "weft policy allow app --from '*' --to=-x=1");
        let run = command!("weft run --label {}={} {} {}", "k", "$v", names, None::<&str>);
        let run = run.option("alias", &names).flag("rm", true).flag("detach", false);
        assert_eq!(run.to_string(), "weft run --label 'k=$v' 'a b' c --alias 'a b' --alias c --rm");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn shell_passes_any_value_as_one_argument(value in "[a'\"$`\\\\;&|*?~#!(){}<> \né=-]{0,8}") {
            let line = command!("printf [%s] {} x{}", value, value).to_string();
            let output = std::process::Command::new("sh").args(["-c", &line]).output().unwrap();
            prop_assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("[{value}][x{value}]"));
        }
    }
}
