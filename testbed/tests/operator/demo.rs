//! Runs the demo, and checks the README's excerpt of its output.

use std::{path::Path, process::Command};

use anyhow::{Context as _, ensure};
use weft_testbed::Block;

#[test]
fn demo_prints_the_readmes_lines() -> anyhow::Result<()> {
    let readme = Block::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../README.md"))?;
    let excerpt = readme.iter().find(|block| block.text.starts_with("== "));
    let excerpt = &excerpt.context("the README does not show the demo's output")?.text;

    let output = Command::new(env!("CARGO_BIN_EXE_weft-testbed")).arg("demo").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    let mut printed = text.lines();
    for expected in excerpt.lines() {
        // A final `…` stands for the rest of the line.
        let found = printed.any(|line| match expected.strip_suffix('…') {
            Some(start) => line.starts_with(start),
            None => line == expected,
        });
        ensure!(found, "the demo did not print {expected:?} at that point:\n{text}");
    }
    Ok(())
}
