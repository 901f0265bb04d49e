//! The hidden command `weft compose executor`.

use std::{
    env,
    fs::{self, File},
    io::{self, Write as _},
    os::fd::AsFd as _,
    path::PathBuf,
    sync::Arc,
};

use anyhow::Context as _;
use clap::Args;
use nix::unistd::{dup2_stdin, dup2_stdout, setsid};
use weft_remote::Exited;

use super::{
    accounts::Accounts,
    bootstrap::{NO_DOCKER, READY},
    foreground,
    frame::LEASE,
    server::Server,
};
use crate::{
    operations::{host_tools, programs::Programs, step::Login},
    protocol::VERSION,
};

/// Carry out the requests of another host's weft compose command
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct Executor {
    /// Print the number of the protocol
    #[arg(long)]
    print_protocol: bool,
    /// Serve the requests on standard input
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Serve the requests that need root, in a container
    #[arg(long, value_name = "PROJECT")]
    root_of: Option<String>,
    /// Run the program that this file describes, in a container
    #[arg(long, value_name = "FILE")]
    launch: Option<PathBuf>,
    /// Run a Compose command with this process's streams
    #[arg(long, value_name = "JSON")]
    foreground: Option<String>,
    /// Run the Compose command in this file with this process's streams
    #[arg(long, value_name = "FILE")]
    foreground_file: Option<PathBuf>,
}

impl Executor {
    pub fn run(self) -> anyhow::Result<()> {
        if let Some(project) = self.project {
            // Use a new session, so that Ctrl-C does not reach the programs on the client's own
            // host. This fails under an SSH server, which has already started one.
            let _ = setsid();
            let binary = env::current_exe().context("cannot locate the weft binary")?;
            serve(project, Login::new(find_programs()?, binary))
        } else if let Some(project) = self.root_of {
            host_tools::enter_host()?;
            serve(project, Login::default())
        } else if let Some(file) = self.launch {
            host_tools::launch(&file)
        } else if let Some(json) = self.foreground {
            run_in_foreground(&json)
        } else if let Some(file) = self.foreground_file {
            run_in_foreground(&fs::read_to_string(file).context("cannot read the stored command")?)
        } else {
            Ok(writeln!(io::stdout(), "{VERSION}")?)
        }
    }
}

fn serve(project: String, login: Login) -> anyhow::Result<()> {
    // Move the streams aside, so that no program inherits them and corrupts a frame.
    let requests = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut replies = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    dup2_stdin(File::open("/dev/null")?)?;
    dup2_stdout(io::stderr())?;

    let server = Server { project, login: Arc::new(login), lease: LEASE };
    let accounts = Accounts::default();
    replies.write_all(READY.as_bytes())?;
    server.serve(requests, replies, |json| accounts.decode(json));

    server.login.release();
    accounts.close();
    server.login.tools.remove(&server.login.programs);
    Ok(())
}

fn run_in_foreground(json: &str) -> anyhow::Result<()> {
    let command = serde_json::from_str(json).context("cannot parse the command")?;
    let programs = find_programs()?;

    io::stdout().write_all(weft_remote::READY.as_bytes())?;
    io::stdout().flush()?;
    foreground::run_for_client(&programs, &command)
}

/// Leaves the message to the client, which knows the host's name.
fn find_programs() -> Result<Programs, Exited> {
    Programs::find().map_err(|_| Exited(NO_DOCKER))
}
