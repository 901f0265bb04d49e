//! Runs one command on a host, as the SSH user and with this process's own streams.

use std::{
    io::{self, Write as _},
    mem,
    process::{Child, ChildStdout},
    thread,
};

use anyhow::{bail, ensure};

use super::{
    Disconnected, Shell,
    login::{Input, Log, Mode, await_ready},
};

/// The exit code of ssh's own failures.
const SSH_FAILURE: u8 = 255;

/// A running command. Its standard error goes to the user, and has nothing from the login scripts.
pub struct Attached {
    child: Child,
    _log: Log,
}

/// Ends this process with a command's exit status, and without a message.
#[derive(Debug, thiserror::Error)]
#[error("the command has exited with status {0}")]
pub struct Exited(pub u8);

impl Attached {
    /// Logs in and starts `script`, whose output begins after it has printed [`READY`](super::READY).
    /// `failures` explains its exit codes before that.
    pub fn start(
        shell: &Shell,
        script: &str,
        input: Input,
        failures: &[(i32, &'static str)],
    ) -> anyhow::Result<Self> {
        let mut login = shell.login.borrow_mut();
        let mut child = login.start(script, Mode::Attached(input))?;
        let log = mem::take(&mut login.log);

        if let Err(output) = await_ready(&mut child) {
            // A terminal has no separate stream for errors.
            io::stderr().write_all(&output)?;
            return Err(super::login_failure(child.wait()?.code(), failures));
        }

        // Read the input only now, so that all of it is left for another attempt after a failure.
        if input == Input::Own {
            let mut destination = child.stdin.take().expect("stdin is piped");
            thread::spawn(move || io::copy(&mut io::stdin(), &mut destination));
        }
        Ok(Self { child, _log: log })
    }

    /// Returns the command's standard output, which the caller must read.
    pub fn take_output(&mut self) -> ChildStdout {
        self.child.stdout.take().expect("stdout is piped, and is taken once")
    }

    pub fn succeed(self) -> anyhow::Result<()> {
        let code = self.wait()?;
        ensure!(code != SSH_FAILURE, Disconnected);
        ensure!(code == 0, "see the output above");
        Ok(())
    }

    /// Closes the command's input, and returns its exit code.
    pub fn wait(mut self) -> anyhow::Result<u8> {
        match self.child.wait()?.code().map(u8::try_from) {
            Some(Ok(code)) => Ok(code),
            _ => bail!(Disconnected),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::READY;

    #[test]
    fn only_the_commands_output_arrives() {
        let start = |script: &str| {
            Attached::start(&Shell::local(), script, Input::Pipe, &[(80, "another node")])
        };

        let mut command = start(&format!("echo banner; printf {READY}; echo rows")).unwrap();
        assert_eq!(io::read_to_string(command.take_output()).unwrap(), "rows\n");
        command.succeed().unwrap();

        assert_eq!(start(&format!("printf {READY}; exit 80")).unwrap().wait().unwrap(), 80);
        assert_eq!(start("exit 80").err().unwrap().to_string(), "another node");
    }
}
