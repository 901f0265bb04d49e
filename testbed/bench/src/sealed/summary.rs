use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use comfy_table::{CellAlignment, Table, presets};
use weft_testbed::Carried;

use super::{Contender, LinkType, Workload};
use crate::{
    chart::{self, Bar},
    report::{Figure, Target, percentile},
};

/// One measurement of one workload.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    /// The measured rate, in the [`unit()`] of the workload.
    pub(super) rate: f64,
    /// The fraction of packets lost, from 0 to 1.
    pub(super) loss: f64,
    pub(super) retransmits: f64,
    /// CPU seconds per 10⁹ bytes of payload, or 0 if not measured.
    pub(super) cost: f64,
}

impl Sample {
    pub(super) fn new(load: Workload, run: &Carried) -> Self {
        let rate =
            if load.is_tcp() { run.gigabits_per_second } else { run.packets_per_second / 1e3 };
        let (loss, cost) = (run.loss, run.cpu_seconds_per_gigabyte());
        Self { rate, loss, retransmits: run.retransmits as f64, cost }
    }
}

/// The measurements on one link type, in round order.
#[derive(Debug, Default)]
pub(super) struct Series {
    runs: BTreeMap<Workload, BTreeMap<Contender, Vec<Sample>>>,
    /// The data paths that failed, each with its error.
    pub(super) missing: BTreeMap<Contender, String>,
    mtus_bytes: BTreeMap<Contender, u16>,
    /// The idle load of this session and the kernel in CPUs, sampled once per round.
    pub(super) idle: Vec<f64>,
    /// The load of other sessions in CPUs, sampled once per round.
    pub(super) others: Vec<f64>,
}

impl Series {
    pub(super) fn add(&mut self, row: Contender, load: Workload, mtu_bytes: u16, run: Sample) {
        self.mtus_bytes.insert(row, mtu_bytes);
        self.runs.entry(load).or_default().entry(row).or_default().push(run);
    }

    /// Records that a data path failed, and excludes it from later rounds.
    #[expect(clippy::print_stdout, reason = "benchmarks print their results")]
    pub(super) fn mark_failed(&mut self, row: Contender, error: &anyhow::Error) {
        println!("  {row:<14} skipped: {error:#}");
        self.missing.insert(row, format!("{error:#}"));
    }

    /// Returns the median rate of a data path, in the unit of the workload.
    fn rate(&self, load: Workload, row: Contender) -> Option<f64> {
        let runs = self.runs.get(&load)?.get(&row)?;
        Some(median(runs, |run| run.rate))
    }

    fn panel(&self, wire: LinkType, load: Workload) -> chart::Panel {
        let rows = self.runs.get(&load).into_iter().flat_map(BTreeMap::keys);
        let bar = |&row: &Contender| {
            let (label, highlighted) = (row.to_string(), row == Contender::Sealed);
            Some(Bar { label, value: self.rate(load, row)?, highlighted })
        };
        let bars = rows.filter_map(bar).collect();
        chart::Panel { title: format!("{load}, {wire}"), unit: unit(load), bars }
    }

    fn table(&self, load: Workload) -> Table {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED);
        let last = if load.is_tcp() { "retransmits" } else { "lost" };
        let head = [
            &load.to_string(),
            "MTU",
            unit(load),
            "lowest",
            "highest",
            "row / VXLAN",
            "encrypted / row",
            "CPU s/GB",
            last,
        ];
        table.set_header(head);
        table.column_iter_mut().skip(1).for_each(|c| c.set_cell_alignment(CellAlignment::Right));
        let [vxlan, sealed] = [Contender::Vxlan, Contender::Sealed].map(|row| self.rate(load, row));
        let times = |ratio: Option<f64>| ratio.map_or_default(|x| format!("{x:.2} ×"));
        for (&row, runs) in self.runs.get(&load).into_iter().flatten() {
            let rates: Vec<f64> = runs.iter().map(|run| run.rate).collect();
            let middle = percentile(&rates, 50.0);
            table.add_row([
                row.to_string(),
                self.mtus_bytes.get(&row).map_or_default(u16::to_string),
                format!("{middle:.2}"),
                format!("{:.2}", percentile(&rates, 0.0)),
                format!("{:.2}", percentile(&rates, 100.0)),
                times(vxlan.map(|vxlan| middle / vxlan)),
                times(sealed.map(|sealed| sealed / middle)),
                match median(runs, |run| run.cost) {
                    0.0 => String::new(),
                    cost => format!("{cost:.3}"),
                },
                if load.is_tcp() {
                    format!("{:.0}", median(runs, |run| run.retransmits))
                } else {
                    format!("{:.1} %", median(runs, |run| run.loss * 1e2))
                },
            ]);
        }
        table
    }
}

/// The measurements on all link types.
#[derive(Debug, Default)]
pub(super) struct Summary {
    wires: BTreeMap<LinkType, Series>,
}

impl Summary {
    pub(super) fn add(&mut self, wire: LinkType, series: Series) {
        self.wires.insert(wire, series);
    }

    /// Formats the medians for one link type, with one table per workload.
    pub(super) fn table(&self, wire: LinkType) -> String {
        let Some(series) = self.wires.get(&wire) else { return String::new() };
        let mut text = String::new();
        for &load in series.runs.keys() {
            let _ = writeln!(text, "\n{wire}, medians\n{}", series.table(load));
        }
        for (row, reason) in &series.missing {
            let _ = writeln!(text, "{row} is missing: {reason}");
        }
        let [idle, others] = [&series.idle, &series.others].map(|cpus| percentile(cpus, 50.0));
        let _ = writeln!(text, "Idle load of the lab and the kernel: {idle:.2} CPUs.");
        if others > IDLE_CPUS {
            let _ = writeln!(
                text,
                "Other sessions used {others:.2} CPUs. Repeat the benchmark on an idle machine."
            );
        }
        text
    }

    /// Returns the data paths that failed on any link type.
    pub(super) fn missing(&self) -> BTreeSet<Contender> {
        self.wires.values().flat_map(|series| series.missing.keys().copied()).collect()
    }

    pub(super) fn bars(&self) -> String {
        self.panels().iter().map(|panel| format!("\n{panel}")).collect()
    }

    pub(super) fn svg(&self) -> String {
        chart::svg(&self.panels())
    }

    /// Returns the measured results that have a target. All targets apply to the segmenting link.
    pub(super) fn figures(&self) -> Vec<Figure> {
        let Some(series) = self.wires.get(&LinkType::Segmenting) else { return Vec::new() };
        let figure = |&(name, load, others, target): &Goal| {
            let best = others.iter().filter_map(|&row| series.rate(load, row));
            let best = best.max_by(f64::total_cmp)?;
            let value = series.rate(load, Contender::Sealed)? / best;
            Some(Figure { name, value, unit: "x", target })
        };
        GOALS.iter().filter_map(figure).collect()
    }

    fn panels(&self) -> Vec<chart::Panel> {
        let panels = |(&wire, series): (&LinkType, &Series)| {
            series.runs.keys().map(|&load| series.panel(wire, load)).collect::<Vec<_>>()
        };
        self.wires.iter().flat_map(panels).collect()
    }
}

fn unit(load: Workload) -> &'static str {
    match load {
        Workload::Tcp1 | Workload::Tcp4 => "Gbit/s",
        Workload::Udp64 | Workload::Udp1300 => "kpackets/s",
    }
}

fn median(runs: &[Sample], of: impl Fn(&Sample) -> f64) -> f64 {
    percentile(&runs.iter().map(of).collect::<Vec<_>>(), 50.0)
}

/// The load from other sessions, in CPUs, above which the machine is not considered idle.
const IDLE_CPUS: f64 = 0.2;

/// A result's name, workload, reference data paths and target. The result is the encrypted
/// network's rate divided by the best reference rate.
type Goal = (&'static str, Workload, &'static [Contender], Target);

const WIREGUARD: &[Contender] = &[Contender::WireguardGo, Contender::Boringtun];
const PREVIOUS: &[Contender] = &[Contender::Previous];
const VXLAN: &[Contender] = &[Contender::Vxlan];

/// The usual results are 2.0, 0.60 and 1.0. The bounds allow for iperf3's noise of about a tenth.
const GOALS: [Goal; 3] = [
    ("sealed_tcp1_of_wireguard", Workload::Tcp1, WIREGUARD, Target::AtLeast(1.8)),
    ("sealed_tcp1_of_vxlan", Workload::Tcp1, VXLAN, Target::AtLeast(0.46)),
    ("sealed_tcp1_of_previous", Workload::Tcp1, PREVIOUS, Target::AtLeast(0.9)),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_uses_best_measured_reference() {
        let mut series = Series::default();
        for (row, gigabits) in
            [(Contender::Sealed, 8.0), (Contender::Boringtun, 0.5), (Contender::WireguardGo, 0.8)]
        {
            for share in [0.9, 1.0, 1.1] {
                let run = Sample { rate: gigabits * share, ..Sample::default() };
                series.add(row, Workload::Tcp1, 1400, run);
            }
        }
        let mut summary = Summary::default();
        summary.add(LinkType::Segmenting, series);
        let figures: Vec<String> = summary.figures().iter().map(Figure::to_string).collect();
        assert_eq!(figures, ["RESULT sealed_tcp1_of_wireguard 10.000 x target >= 1.8 met"]);
    }
}
