//! Runs this binary in a container that has the host's whole file system.
//!
//! Docker can give such a container what the SSH user lacks: root's rights, or other mounts. The
//! binary starts from the [image](super::tools_image), and then changes its root to the host's.

use std::{
    collections::BTreeMap,
    env,
    ffi::{OsStr, OsString},
    fs,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context as _;
use nix::unistd::{self, Gid, Uid};
use serde::{Deserialize, Serialize};
use weft_remote::Exited;
use weft_terminal::output;

use super::step::Host;

/// The path of the host's root directory in the container.
pub(crate) const HOST_ROOT: &str = "/host";
/// The lowest exit code of `docker run` that means that the program has not run to its end.
pub(crate) const NOT_LAUNCHED: u8 = 125;

/// Returns the command that runs `weft compose executor` in a container. `options` are for
/// `docker run`.
pub(crate) fn command(
    host: &Host,
    options: impl IntoIterator<Item: AsRef<OsStr>>,
) -> anyhow::Result<Command> {
    let image = host.login.tools.name(&host.login.programs)?;
    let mut binary = OsString::from(HOST_ROOT);
    binary.push(&host.login.binary);

    let mut docker = host.docker();
    // Turn logging off, or Docker would also write each archive to the container's log.
    docker.args(["run", "--rm", "--log-driver", "none", "--init=false", "--userns", "host"]);
    docker.args(["--security-opt", "label=disable", "--volume", &format!("/:{HOST_ROOT}")]);
    docker.args(options).arg(image).arg(binary).args(["compose", "executor"]);
    Ok(docker)
}

/// Makes the host's root directory that of this process, which runs in the container.
pub(crate) fn enter_host() -> anyhow::Result<()> {
    unistd::chroot(HOST_ROOT).context("cannot enter the host's file system")?;
    Ok(env::set_current_dir("/")?)
}

/// A program with everything that it would inherit from the executor.
#[derive(Deserialize, Serialize)]
pub(crate) struct Launch {
    program: OsString,
    arguments: Vec<OsString>,
    directory: PathBuf,
    environment: Vec<(OsString, OsString)>,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl Launch {
    pub(crate) fn of(command: &Command) -> anyhow::Result<Self> {
        let mut environment = BTreeMap::new();
        environment.extend(env::vars_os());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => environment.insert(name.into(), value.into()),
                None => environment.remove(name),
            };
        }

        Ok(Self {
            program: command.get_program().into(),
            arguments: command.get_args().map(Into::into).collect(),
            directory: command.get_current_dir().unwrap_or_else(|| Path::new("/")).into(),
            environment: environment.into_iter().collect(),
            uid: unistd::geteuid().as_raw(),
            gid: unistd::getegid().as_raw(),
            groups: unistd::getgroups()?.into_iter().map(Gid::as_raw).collect(),
        })
    }

    fn exec(file: &Path) -> anyhow::Result<()> {
        enter_host()?;
        let launch: Self = serde_json::from_slice(&fs::read(file)?)?;

        let groups: Vec<_> = launch.groups.into_iter().map(Gid::from_raw).collect();
        unistd::setgroups(&groups)?;
        unistd::setgid(Gid::from_raw(launch.gid))?;
        unistd::setuid(Uid::from_raw(launch.uid))?;

        let mut command = Command::new(&launch.program);
        command.args(launch.arguments).current_dir(launch.directory);
        let error = command.env_clear().envs(launch.environment).exec();
        Err(error).with_context(|| format!("cannot run {}", launch.program.display()))
    }
}

/// Replaces this process, which runs in the container, with the [`Launch`] in the host's `file`.
pub(crate) fn launch(file: &Path) -> anyhow::Result<()> {
    Launch::exec(file).map_err(|error| {
        output::report(format_args!("{error:#}"));
        Exited(NOT_LAUNCHED).into()
    })
}
