//! Renders the `weft top` screen.

use ratatui::{
    Frame,
    crossterm::event::KeyCode,
    layout::{Constraint, Layout},
    style::{Color, Modifier, Style},
    text::{Line, Span},
    widgets::{Row, Table, TableState},
};
use weft_api::types::{ClusterFindings, NodeLiveness, NodeStatus, Severity, Status};
use weft_terminal::{escape, findings};

use super::{
    HEADINGS,
    rates::{Order, Rate},
    row,
};
use crate::{
    cluster::nodes,
    monitoring::causes::{self, Group},
};

/// The sort order and scroll position of the screen.
#[derive(Debug, Default)]
pub(super) struct Screen {
    pub(super) order: Order,
    table: TableState,
}

impl Screen {
    pub(super) fn press(&mut self, key: KeyCode) {
        match key {
            KeyCode::Char('t') => self.order = Order::Traffic,
            KeyCode::Char('n') => self.order = Order::Name,
            KeyCode::Char('h') => self.order = Order::Host,
            KeyCode::Down => self.table.select_next(),
            KeyCode::Up => self.table.select_previous(),
            KeyCode::PageDown => self.table.scroll_down_by(PAGE),
            KeyCode::PageUp => self.table.scroll_up_by(PAGE),
            KeyCode::Home => self.table.select_first(),
            _ => {}
        }
    }

    pub(super) fn draw(
        &mut self,
        frame: &mut Frame<'_>,
        status: &Status,
        cluster: &ClusterFindings,
        hosts: &[NodeStatus],
        rates: &[Rate],
    ) {
        let top = finding_lines(cluster);
        let shown = hosts.len().min(MAX_HOSTS);
        // From top to bottom: the findings and a blank line, the hosts with their headings and a
        // blank line, the traffic table, and the key help.
        let areas = [
            Constraint::Length(top.len() as u16 + 1),
            Constraint::Length(shown as u16 + 2),
            Constraint::Fill(1),
            Constraint::Length(1),
        ];
        let [findings_area, hosts_area, traffic_area, keys_area] =
            Layout::vertical(areas).areas(frame.area());
        frame.render_widget(ratatui::text::Text::from(top), findings_area);

        let widths = [20, 8, 10, 6, 10, 10].map(Constraint::Length);
        let table = Table::new(hosts.iter().take(shown).map(|node| host(node, status)), widths);
        let headings = ["HOST", "STATE", "RTT", "LOSS", "PATH MTU", "ENDPOINTS"];
        frame.render_widget(table.header(Row::new(headings).style(HEADING)), hosts_area);

        let widths = [24, 16, 16, 12, 12, 10].map(Constraint::Length);
        let table = Table::new(rates.iter().map(|rate| Row::new(row(rate))), widths)
            .header(Row::new(HEADINGS).style(HEADING))
            .row_highlight_style(Modifier::REVERSED);
        frame.render_stateful_widget(table, traffic_area, &mut self.table);

        let keys = [("q", "quit"), ("t", "traffic"), ("n", "name"), ("h", "host")];
        let keys = keys.into_iter().flat_map(|(key, what)| {
            [Span::styled(key, Modifier::BOLD), Span::raw(format!(" {what}   "))]
        });
        frame.render_widget(Line::from_iter(keys), keys_area);
    }
}

/// Returns the first few findings, or else the headline.
fn finding_lines(cluster: &ClusterFindings) -> Vec<Line<'static>> {
    let groups = causes::group(cluster);
    let lines = groups.iter().flat_map(Group::findings).map(|finding| {
        let colour = match finding.text.severity {
            Severity::Error => Color::Red,
            Severity::Warning => Color::Yellow,
        };
        let problem = escape::line(&finding.text.problem);
        Line::styled(format!("! {}: {problem}", findings::names(&finding.nodes)), colour)
    });

    let mut top: Vec<Line<'_>> = lines.take(MAX_FINDINGS).collect();
    if top.is_empty() {
        let colour = if cluster.unknown_nodes.is_empty() { Color::Green } else { Color::Yellow };
        top.push(Line::styled(findings::headline(cluster), colour));
    }
    top
}

fn host(node: &NodeStatus, status: &Status) -> Row<'static> {
    let path = node.vxlan.as_ref();
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let colour = match node.state {
        NodeLiveness::Alive => Color::Reset,
        NodeLiveness::Suspect => Color::Red,
        NodeLiveness::Left => Color::DarkGray,
    };
    Row::new([
        format!("{}{}", node.name, if node.this { " *" } else { "" }),
        nodes::state(node, &status.findings).into(),
        or_dash(node.rtt_ms.map(|ms| format!("{ms:.2} ms"))),
        or_dash(nodes::loss_percent(node).map(|percent| format!("{percent} %"))),
        or_dash(path.map(|path| path.path_mtu.to_string())),
        node.endpoints.to_string(),
    ])
    .style(colour)
}

/// Formats a rate in bytes per second as bit/s, kbit/s, Mbit/s or Gbit/s.
pub(super) fn rate(bytes: f64) -> String {
    let bits = bytes * 8.0;
    let units = [(1e9, "Gbit/s"), (1e6, "Mbit/s"), (1e3, "kbit/s")];
    match units.into_iter().find(|(size, _)| bits >= *size) {
        Some((size, unit)) => format!("{:.1} {unit}", bits / size),
        None => format!("{bits:.0} bit/s"),
    }
}

const HEADING: Style = Style::new().add_modifier(Modifier::BOLD);
/// The number of rows that Page Up and Page Down scroll.
const PAGE: u16 = 10;
const MAX_FINDINGS: usize = 3;
const MAX_HOSTS: usize = 12;

#[cfg(test)]
mod tests {
    use ratatui::{Terminal, backend::TestBackend};
    use serde_json::json;

    use super::*;

    #[test]
    fn screen_fits_small_terminal() {
        let node = |name: &str, this: bool| {
            json!({
                "id": "0a".repeat(16), "name": name, "state": "alive", "this": this,
                "address": "192.0.2.1:6790", "vtep": "192.0.2.1", "version": "0.1.0",
                "underlay_mtu": 1500, "endpoints": 2, "rtt_ms": 0.31,
            })
        };
        let status = json!({
            "version": "0.1.0", "cluster": "0b".repeat(16), "node": node("h1", true),
            "nodes": {"alive": 2}, "networks": 1, "endpoints": 4, "local_endpoints": 2,
            "certificate_expires": "", "tables": [], "findings": [],
            "encryption": {"available": false, "sockets": [], "warnings": [], "offloads": [],
                "peers": [], "networks": []},
        });
        let status: Status = serde_json::from_value(status).unwrap();
        let mut hosts = [node("h1", true), node("h2", false)];
        hosts[1]["encrypted_loss_percent"] = json!(15);
        let hosts = hosts.map(|node| serde_json::from_value::<NodeStatus>(node).unwrap());
        let rates = [("web", 1.5e9), ("db", 12_000.0), ("idle", 0.0)].map(|(name, bytes)| Rate {
            name: name.parse().unwrap(),
            network: "app".parse().unwrap(),
            host: "h1".parse().unwrap(),
            received: bytes,
            sent: bytes / 100.0,
            packets: bytes / 1000.0,
        });
        let mut terminal = Terminal::new(TestBackend::new(92, 12)).unwrap();
        let mut screen = Screen::default();
        terminal
            .draw(|frame| screen.draw(frame, &status, &ClusterFindings::default(), &hosts, &rates))
            .unwrap();
        insta::assert_snapshot!(terminal.backend());
    }
}
