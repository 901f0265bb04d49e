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
    let missing = |source| KernelError::NftMissing { source };
    let mut child = Command::new("nft")
        .args(arguments)
        // Keep error messages independent of the locale.
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(missing)?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    match stdin.write_all(input.as_bytes()) {
        // A broken pipe means that `nft` exited early. Its stderr has the reason.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(missing(error)),
        _ => drop(stdin),
    }
    child.wait_with_output().map_err(missing)
}

fn stderr_text(output: &Output) -> String {
    match String::from_utf8_lossy(&output.stderr).trim() {
        "" => output.status.to_string(),
        text => text.to_owned(),
    }
}
