//! What pages of the documentation tell people to type.

use std::{fs, path::Path};

use anyhow::{Context as _, ensure};

/// What stands in a Markdown file between lines of three backticks.
#[derive(Debug)]
pub struct Block {
    /// Where it begins in the file, counted from 1.
    pub line: usize,
    /// What stands behind the first backticks: `sh` for commands.
    pub language: String,
    pub text: String,
    /// The comments right before it, which readers of the page do not see.
    pub notes: Vec<Note>,
}

/// What a comment tells the tests of a block.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Note {
    /// `<!-- not run: REASON -->`
    NotRun(String),
    /// `<!-- first: SCRIPT -->`: what the page takes for granted.
    First(String),
    /// `<!-- where WORD: SCRIPT -->`: the word is an example, and stands for what the script prints.
    Where(String, String),
}

impl Block {
    /// Reads the blocks of a page, in their order.
    ///
    /// # Errors
    ///
    /// There is no such page, or a comment belongs to no block.
    pub fn read(page: &Path) -> anyhow::Result<Vec<Self>> {
        let text = fs::read_to_string(page).with_context(|| page.display().to_string())?;
        let (mut blocks, mut notes) = (Vec::new(), Vec::new());
        let mut lines = text.lines().zip(1..);
        while let Some((line, number)) = lines.next() {
            if let Some(language) = line.strip_prefix("```") {
                let text = lines.by_ref().map(|(line, _)| line).take_while(|line| *line != "```");
                blocks.push(Self {
                    line: number,
                    language: language.to_owned(),
                    text: text.collect::<Vec<_>>().join("\n"),
                    notes: std::mem::take(&mut notes),
                });
            } else if let Some(note) = Note::parse(line) {
                notes.push(note);
            } else {
                ensure!(notes.is_empty(), "{}:{number}: {notes:?} is of no block", page.display());
            }
        }
        Ok(blocks)
    }

    /// The commands, each with the host that its prompt names (`h2# `), or the first one.
    pub fn commands(&self) -> Vec<(u8, String)> {
        let text = self.text.replace("\\\n", " ");
        let commands = text.lines().filter(|line| !line.trim().is_empty()).map(|line| {
            let prompt = line.split_once("# ").and_then(|(host, command)| {
                Some((host.strip_prefix('h')?.parse().ok()?, command.to_owned()))
            });
            prompt.unwrap_or_else(|| (1, line.to_owned()))
        });
        commands.collect()
    }
}

impl Note {
    fn parse(line: &str) -> Option<Self> {
        let (kind, text) = line.strip_prefix("<!-- ")?.strip_suffix(" -->")?.split_once(": ")?;
        match (kind, kind.strip_prefix("where ")) {
            ("not run", _) => Some(Self::NotRun(text.to_owned())),
            ("first", _) => Some(Self::First(text.to_owned())),
            (_, Some(word)) => Some(Self::Where(word.to_owned(), text.to_owned())),
            _ => None,
        }
    }
}
