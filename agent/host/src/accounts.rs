//! Looks up users and groups with `getent`, because a static binary cannot load the modules for
//! LDAP, SSSD or systemd.

use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, ensure};

#[derive(Clone, Copy, Debug)]
pub enum Database {
    Users,
    Groups,
}

impl Database {
    /// Returns the account whose name or numeric ID is `key`, or `None` if there is none.
    ///
    /// # Errors
    ///
    /// Fails if `getent` is missing, fails, or prints something other than an account.
    pub fn find(self, key: &str) -> anyhow::Result<Option<Entry>> {
        let output = self.query(key).stdin(Stdio::null()).output().context("cannot run getent")?;
        Entry::from_output(&output)
    }

    /// Returns the command that [`Self::find`] runs, for a caller that must be able to cancel it.
    pub fn query(self, key: &str) -> Command {
        let mut command = self.listing();
        // End the options only if necessary, because no standard requires `getent` to know `--`.
        if key.starts_with('-') {
            command.arg("--");
        }
        command.arg(key);
        command
    }

    /// Returns a command that prints one account on each line.
    pub fn listing(self) -> Command {
        let mut command = Command::new("getent");
        command.arg(match self {
            Self::Users => "passwd",
            Self::Groups => "group",
        });
        command
    }
}

/// A user or a group.
#[derive(Debug, Eq, PartialEq)]
pub struct Entry {
    pub name: String,
    pub id: u32,
    /// `None` for a group.
    pub login: Option<Login>,
}

/// The fields that only a user has.
#[derive(Debug, Eq, PartialEq)]
pub struct Login {
    pub gid: u32,
    pub home: String,
    pub shell: String,
}

impl Entry {
    /// Reads the result of [`Database::query`].
    ///
    /// # Errors
    ///
    /// Fails if `getent` has failed, or printed something other than an account.
    pub fn from_output(output: &Output) -> anyhow::Result<Option<Self>> {
        if output.status.code() == Some(NO_SUCH_ACCOUNT) {
            return Ok(None);
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "getent failed with {}: {}", output.status, errors.trim());

        let text = String::from_utf8_lossy(&output.stdout);
        let entry = text.lines().next().and_then(Self::parse);
        entry.map(Some).context("cannot parse the output of getent")
    }

    /// Parses a line in the format of `/etc/passwd` or `/etc/group`.
    pub fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split(':').collect();
        let login = match fields[..] {
            [_, _, _, _members] => None,
            [_, _, _, gid, .., home, shell] => {
                Some(Login { gid: gid.parse().ok()?, home: home.into(), shell: shell.into() })
            }
            _ => return None,
        };
        Some(Self { name: fields[0].into(), id: fields[2].parse().ok()?, login })
    }
}

/// The exit code of `getent` for an account that does not exist.
const NO_SUCH_ACCOUNT: i32 = 2;

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt as _, process::ExitStatus};

    use super::*;

    #[test]
    fn only_a_user_has_a_login() {
        let user = Entry::parse("app:x:1000:100:The application:/srv/app:/bin/sh").unwrap();
        let group = Entry::parse("docker:x:998:app,ci").unwrap();

        let login = Login { gid: 100, home: "/srv/app".into(), shell: "/bin/sh".into() };
        assert_eq!(user, Entry { name: "app".into(), id: 1000, login: Some(login) });
        assert_eq!(group, Entry { name: "docker".into(), id: 998, login: None });
    }

    #[test]
    fn account_is_found_by_name_or_id() {
        assert_eq!(Database::Users.find("0").unwrap().unwrap().name, "root");
        assert_eq!(Database::Groups.find("root").unwrap().unwrap().id, 0);
    }

    #[test]
    fn name_is_never_an_option() {
        assert_eq!(Database::Groups.find("--help").unwrap(), None);
    }

    #[test]
    fn failed_lookup_is_not_a_missing_account() {
        let silent = |code: i32| Output {
            status: ExitStatus::from_raw(code << 8),
            stdout: Vec::new(),
            stderr: Vec::new(),
        };

        assert_eq!(Entry::from_output(&silent(NO_SUCH_ACCOUNT)).unwrap(), None);
        assert!(Entry::from_output(&silent(1)).is_err());
        assert!(Entry::from_output(&silent(0)).is_err());
    }
}
