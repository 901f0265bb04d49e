//! Extracts the code blocks from Markdown pages, so that tests can run the documented commands.

use std::{fs, ops::Range, path::Path};

use anyhow::{Context as _, bail, ensure};

use crate::transcript::missing_line;

/// The info string of a block that shows the output of the block before it.
const OUTPUT: &str = "text output";

/// A fenced code block in a Markdown file.
#[derive(Debug)]
pub struct Block {
    /// The line number of the opening fence, counted from 1.
    pub line: usize,
    /// The info string after the opening fence: `sh` for commands.
    pub language: String,
    pub text: String,
    /// The annotations in HTML comments directly above the block.
    pub notes: Vec<Note>,
}

/// An annotation that controls how the tests run a block.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Note {
    /// `<!-- not run: REASON -->`: skips the block.
    NotRun(String),
    /// `<!-- first: SCRIPT -->`: runs the script before the block, to set up its prerequisites.
    First(String),
    /// `<!-- save as: FILE -->`: writes the block to a file for the page's commands.
    SaveAs(String),
    /// `<!-- where WORD: SCRIPT -->`: replaces the example value WORD with the script's output.
    Where(String, String),
    /// `<!-- exits: STATUS -->`: the block's last command must exit with this status.
    Exits(u8),
    /// The text of the `text output` block that follows: what the commands print.
    Output(String),
}

impl Block {
    /// Returns the code blocks of a page in order.
    ///
    /// # Errors
    ///
    /// Fails if the page cannot be read or an annotation is not directly above a block.
    pub fn read(page: &Path) -> anyhow::Result<Vec<Self>> {
        let text = fs::read_to_string(page).with_context(|| page.display().to_string())?;
        let (mut blocks, mut notes) = (Vec::<Self>::new(), Vec::new());
        let mut lines = text.lines().zip(1..);
        while let Some((line, number)) = lines.next() {
            if let Some(language) = line.strip_prefix("```") {
                let text = lines.by_ref().map(|(line, _)| line).take_while(|line| *line != "```");
                let text = text.collect::<Vec<_>>().join("\n");
                if let Some(commands) = blocks.last_mut().filter(|_| language == OUTPUT) {
                    commands.notes.push(Note::Output(text));
                } else {
                    let notes = std::mem::take(&mut notes);
                    blocks.push(Self { line: number, language: language.to_owned(), text, notes });
                }
            } else if let Some(note) = Note::parse(line) {
                notes.push(note);
            } else {
                ensure!(
                    notes.is_empty(),
                    "{}:{number}: {notes:?} is not followed by a code block",
                    page.display()
                );
            }
        }
        Ok(blocks)
    }

    /// Returns the code blocks of the section with the title `heading`, including its subsections.
    ///
    /// # Errors
    ///
    /// Fails like [`read`](Self::read), or if the page has no such section.
    pub fn read_section(page: &Path, heading: &str) -> anyhow::Result<Vec<Self>> {
        let text = fs::read_to_string(page).with_context(|| page.display().to_string())?;
        let lines = section_lines(&text, heading)
            .with_context(|| format!("{} has no section `{heading}`", page.display()))?;

        let mut blocks = Self::read(page)?;
        blocks.retain(|block| lines.contains(&block.line));
        Ok(blocks)
    }

    /// Returns each command with the host index from its prompt (`h2# `). The default is host 1.
    pub fn commands(&self) -> Vec<(u8, String)> {
        let text = self.text.replace("\\\n", " ");
        let commands = text.lines().filter(|line| !line.trim().is_empty()).map(|line| {
            let prompt = line.split_once("# ").and_then(|(host, command)| {
                Some((host.strip_prefix('h')?.parse().ok()?, command.to_owned()))
            });
            // In a `console` block, `#` is root's prompt and not a comment.
            let command = line.strip_prefix("# ").filter(|_| self.language == "console");
            prompt.unwrap_or_else(|| (1, command.unwrap_or(line).to_owned()))
        });
        commands.collect()
    }

    /// Compares the output that the page shows for this block with what its commands `printed`.
    ///
    /// # Errors
    ///
    /// Fails if the page shows a line that was not printed.
    pub fn check_output(&self, printed: &str) -> anyhow::Result<()> {
        for note in &self.notes {
            if let Note::Output(shown) = note
                && let Some(line) = missing_line(shown, printed)
            {
                bail!("the page shows `{line}`, but the commands printed:\n{printed}");
            }
        }
        Ok(())
    }
}

/// Returns the line numbers from `heading` to the next heading of the same or a higher level.
fn section_lines(text: &str, heading: &str) -> Option<Range<usize>> {
    let mut headings = Vec::new();
    let mut is_code = false;
    for (line, number) in text.lines().zip(1..) {
        is_code ^= line.starts_with("```");
        let title = line.trim_start_matches('#');
        if !is_code && title != line {
            headings.push(Heading { number, level: line.len() - title.len(), title: title.trim() });
        }
    }

    let mut rest = headings.iter();
    let start = rest.find(|candidate| candidate.title == heading)?;
    let end = rest.find(|next| next.level <= start.level);
    Some(start.number..end.map_or(usize::MAX, |next| next.number))
}

struct Heading<'a> {
    /// The line number, counted from 1.
    number: usize,
    level: usize,
    title: &'a str,
}

impl Note {
    fn parse(line: &str) -> Option<Self> {
        let (kind, text) = line.strip_circumfix("<!-- ", " -->")?.split_once(": ")?;
        match (kind, kind.strip_prefix("where ")) {
            ("not run", _) => Some(Self::NotRun(text.to_owned())),
            ("save as", _) => Some(Self::SaveAs(text.to_owned())),
            ("exits", _) => text.parse().ok().map(Self::Exits),
            ("first", _) => Some(Self::First(text.to_owned())),
            (_, Some(word)) => Some(Self::Where(word.to_owned(), text.to_owned())),
            _ => None,
        }
    }
}
