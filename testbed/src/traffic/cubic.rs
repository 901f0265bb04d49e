//! Selects the congestion control of users' servers, whatever this machine's default is.

use std::process::Command;

use crate::Ran;

/// Makes new TCP connections in the calling thread's network namespace use CUBIC.
///
/// A namespace's default must be on the machine's list of allowed algorithms, which a lab must not
/// change. If CUBIC is missing there, this sets it on the namespace's present routes instead.
///
/// # Errors
///
/// Fails if the kernel has no CUBIC.
pub fn use_cubic() -> anyhow::Result<()> {
    if std::fs::write("/proc/sys/net/ipv4/tcp_congestion_control", "cubic").is_ok() {
        return Ok(());
    }

    let mut command = Command::new("sh");
    command.args(["-ec", SET_ON_ROUTES]);
    Ran::run(command, "set CUBIC on all routes".to_owned())?.ok().map(drop)
}

const SET_ON_ROUTES: &str = "
for family in -4 -6; do
  ip $family route show type unicast |
    sed '/^fe80/d; /congctl/d; s/ linkdown//; s/.*/route change & congctl cubic/' |
    ip $family -batch -
done";
