//! The `weft` binary. It acts as the CLI and agent, or as a CNI or netavark plugin, depending on the
//! name that it is called by.

use std::process::ExitCode;

use weft_cli::Cli;
use weft_host::{process, sandbox::private_files};
use weft_plugins::{Role, cni, netavark};

fn main() -> ExitCode {
    weft_api::set_commit(weft_commit::commit!());
    process::reset_signals();
    process::disable_name_service_modules();
    let program = std::env::args_os().next();
    if program.as_deref().is_some_and(|name| name == private_files::WATCHER) {
        return private_files::run_watcher();
    }
    match Role::of(program.as_deref()) {
        Role::Weft => {
            let cli = Cli::from_command_line();
            if !cli.runs_user_command() {
                #[expect(unsafe_code, reason = "only `main` knows that no thread has started")]
                // SAFETY: nothing above starts a thread.
                unsafe {
                    process::reset_environment();
                }
            }
            cli.execute(weft_daemon::daemon::run)
        }
        Role::Cni => cni::run(),
        Role::Netavark => netavark::run(),
    }
}
