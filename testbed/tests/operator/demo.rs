//! Runs the demo, and checks the length of its output and the README's excerpt of it.

use std::{path::Path, process::Command};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Note};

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

    readme_block()?.check_output(&text)
}

/// Returns the README's block that starts the demo and shows a part of its output.
fn readme_block() -> anyhow::Result<Block> {
    let readme = Path::new(env!("CARGO_MANIFEST_DIR")).join("../README.md");
    let block = Block::read(&readme)?.into_iter().find(|block| block.text.contains("make demo"));
    let block = block.context("the README does not start the demo")?;

    let has_output = block.notes.iter().any(|note| matches!(note, Note::Output(_)));
    ensure!(has_output, "the README does not show the demo's output");
    Ok(block)
}
