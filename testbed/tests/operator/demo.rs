//! Runs the demo, and checks the length of its output.

use std::process::Command;

use anyhow::ensure;

const MAX_LINES: usize = 80;

#[test]
fn demo_succeeds_within_two_screens() -> anyhow::Result<()> {
    let output = Command::new(env!("CARGO_BIN_EXE_weft-testbed")).arg("demo").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    for shown in ["is readable in 0 of", "20 times: Hello from h2", "host=\"h3\""] {
        ensure!(text.contains(shown), "the demo does not show `{shown}`:\n{text}");
    }
    ensure!(text.lines().count() <= MAX_LINES, "the demo prints over {MAX_LINES} lines:\n{text}");
    Ok(())
}
