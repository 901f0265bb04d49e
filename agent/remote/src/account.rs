//! The local user as whom SSH runs.

use std::{
    env,
    os::unix::process::CommandExt as _,
    process::{Command, Stdio},
};

use nix::unistd::geteuid;
use weft_host::accounts::{Database, Login};

#[derive(Debug, Default)]
pub(super) enum Account {
    /// The user of this process.
    #[default]
    Own,
    /// The user who ran sudo. SSH runs as that user, because their SSH configuration can start
    /// programs, which must not run as root.
    Caller(User),
}

impl Account {
    /// Returns the user who ran sudo, or `None` unless this process runs as root for another user.
    pub(super) fn sudo_caller() -> Option<Self> {
        let uid: u32 = env::var("SUDO_UID").ok()?.parse().ok()?;
        if uid == 0 || !geteuid().is_root() {
            return None;
        }
        User::find(uid).map(Self::Caller)
    }

    /// Prepares to run `program` as this account. The sudo caller gets a minimal environment.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        if let Self::Caller(user) = self {
            let kept = ["PATH", "TERM", "LANG", "KRB5CCNAME", "SSH_AUTH_SOCK"].into_iter();
            // Switch to the caller's user ID, which also drops root's supplementary groups.
            command
                .uid(user.uid)
                .gid(user.login.gid)
                .env_clear()
                .envs(kept.filter_map(|name| Some((name, env::var_os(name)?))))
                .envs([("HOME", &user.login.home), ("SHELL", &user.login.shell)])
                .envs([("USER", &user.name), ("LOGNAME", &user.name)]);
        }
        command
    }

    /// Returns the standard output of `program`, if it succeeds.
    pub(super) fn output<'a>(
        &self,
        program: &str,
        arguments: impl IntoIterator<Item = &'a str>,
    ) -> Option<String> {
        let ended = self.command(program).args(arguments).stdin(Stdio::null()).output().ok()?;
        ended.status.success().then(|| String::from_utf8_lossy_owned(ended.stdout))
    }

    /// Returns the home directory to which OpenSSH expands `~`. It comes from the user database,
    /// because `HOME` may differ under sudo.
    pub(super) fn home(&self) -> Option<String> {
        match self {
            Self::Own => Some(User::find(geteuid().as_raw())?.login.home),
            Self::Caller(user) => Some(user.login.home.clone()),
        }
    }
}

#[derive(Debug)]
pub(super) struct User {
    uid: u32,
    name: String,
    login: Login,
}

impl User {
    fn find(uid: u32) -> Option<Self> {
        let entry = Database::Users.find(&uid.to_string()).ok()??;
        Some(Self { uid, name: entry.name, login: entry.login? })
    }
}
