//! Recognises Compose's messages on standard error.
//!
//! A command runs Compose many times and on every host, and each run repeats the project's
//! warnings with another time. The operator should see each of them once.

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
    sync::{Mutex, PoisonError},
};

/// The warnings that this process has printed. Like standard error, they belong to the process.
static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Prints Compose's standard error, apart from the warnings that have already been printed.
pub fn print_new_warnings(errors: &str) {
    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    // A closed standard error must not fail the command.
    let _ = io::stderr().write_all(without_repeats(errors, &mut printed).as_bytes());
}

/// Returns whether `config` has failed only because it cannot print the project as JSON. That
/// happens if `build.ssh` has the path of a key. Its YAML then has the same content.
pub fn is_json_failure(error: &str) -> bool {
    error.contains("json: error calling MarshalJSON")
}

fn without_repeats(errors: &str, printed: &mut BTreeSet<String>) -> String {
    let mut text = String::new();
    for line in errors.lines() {
        match warning_in(line) {
            Some(warning) if !printed.insert(warning.clone()) => {}
            Some(warning) => text += &format!("warning: Compose: {warning}\n"),
            None => text += &format!("{line}\n"),
        }
    }
    text
}

/// Returns the message of a line such as `time="…" level=warning msg="MESSAGE"`.
fn warning_in(line: &str) -> Option<String> {
    let (_, message) = line.strip_prefix("time=")?.split_once(" level=warning msg=")?;
    Some(serde_json::from_str(message).unwrap_or_else(|_| message.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_printed_once_whatever_its_time() {
        let run = |second: u8| {
            let warning = r#"level=warning msg="The \"TAG\" variable is not set.""#;
            format!("time=\"2027-01-05T19:33:0{second}Z\" {warning}\n Container web Started\n")
        };
        let mut printed = BTreeSet::new();

        assert_eq!(
            without_repeats(&run(1), &mut printed),
            "warning: Compose: The \"TAG\" variable is not set.\n Container web Started\n"
        );
        assert_eq!(without_repeats(&run(2), &mut printed), " Container web Started\n");
    }
}
