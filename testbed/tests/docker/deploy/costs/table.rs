//! Prints each result as soon as it is known, and remembers the missed requirements.

#![expect(clippy::print_stdout, reason = "the table is the benchmark's result")]

use anyhow::ensure;

pub(super) struct Row<'a> {
    pub(super) measure: &'a str,
    pub(super) weft: String,
    pub(super) reference: String,
    pub(super) required: &'a str,
    pub(super) is_met: bool,
}

pub(super) struct Table {
    missed: Vec<String>,
}

impl Table {
    pub(super) fn start() -> Self {
        println!("\n| Measure | weft | Reference | Required | Result |\n|---|---|---|---|---|");
        Self { missed: Vec::new() }
    }

    pub(super) fn add(&mut self, row: Row<'_>) {
        let Row { measure, weft, reference, required, is_met } = row;
        let result = if is_met { "met" } else { "MISSED" };
        println!("| {measure} | {weft} | {reference} | {required} | {result} |");

        if !is_met {
            self.missed.push(measure.into());
        }
    }

    pub(super) fn finish(self) -> anyhow::Result<()> {
        ensure!(self.missed.is_empty(), "these miss their requirements: {:#?}", self.missed);
        Ok(())
    }
}
