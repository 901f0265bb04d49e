//! Runs `nft` inside a namespace.

use std::{
    io::{self, Write},
    process::{Command, Output, Stdio},
};

use crate::sys::{namespace::Namespace, reconcile::KernelError};

/// Has `nft` load `script` in `namespace` as one transaction: all of it, or nothing.
///
/// # Errors
///
/// `nft` is not installed, or refuses.
pub fn load(namespace: &Namespace, script: &str) -> Result<(), KernelError> {
    let output = namespace.run(|| run(&["-f", "-"], script))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(KernelError::NftRefused { message: complaint(&output) }),
    }
}

/// The version that `nft` gives of itself.
pub(crate) fn version() -> Result<String, KernelError> {
    let output = run(&["--version"], "")?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn run(arguments: &[&str], input: &str) -> Result<Output, KernelError> {
    let missing = |source| KernelError::NftMissing { source };
    let mut child = Command::new("nft")
        .args(arguments)
        // The messages that we look at.
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(missing)?;
    let mut stdin = child.stdin.take().expect("stdin was asked for");
    match stdin.write_all(input.as_bytes()) {
        // It gave up early; its message says why.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(missing(error)),
        _ => drop(stdin),
    }
    child.wait_with_output().map_err(missing)
}

fn complaint(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).trim().to_owned()
}
