//! Runs the `nft` binary inside a namespace.

use std::{
    io::{self, Write},
    process::{Command, Output, Stdio},
};

use crate::sys::{namespace::Namespace, reconcile::KernelError};

/// Loads `script` in `namespace` with `nft`, as one atomic transaction.
///
/// # Errors
///
/// Fails if `nft` is not installed or rejects the script.
pub fn load(namespace: &Namespace, script: &str) -> Result<(), KernelError> {
    let output = namespace.run(|| run(&["-f", "-"], script))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(KernelError::NftRefused { message: stderr_text(&output) })
    }
}

/// Returns the output of `nft --version`.
pub(crate) fn version() -> Result<String, KernelError> {
    let output = run(&["--version"], "")?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn run(arguments: &[&str], input: &str) -> Result<Output, KernelError> {
    output("nft", arguments, input).map_err(|source| KernelError::NftMissing { source })
}

/// Runs `program` with `input` on its standard input.
pub(crate) fn output(program: &str, arguments: &[&str], input: &str) -> io::Result<Output> {
    let mut command = Command::new(program);
    // Keep error messages independent of the locale.
    command.args(arguments).env("LC_ALL", "C");
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let written = child.stdin.take().expect("stdin is piped").write_all(input.as_bytes());
    match written {
        // Ignore a broken pipe. It means that the program exited early, and its stderr has the
        // reason.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
        _ => child.wait_with_output(),
    }
}

fn stderr_text(output: &Output) -> String {
    match String::from_utf8_lossy(&output.stderr).trim() {
        "" => output.status.to_string(),
        text => text.to_owned(),
    }
}
