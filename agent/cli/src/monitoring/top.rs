//! `weft top`: a live view of nodes and container traffic.

mod screen;
mod rates;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use clap::Args;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use tokio::task::{JoinSet, spawn_blocking};
use weft_api::types::{ClusterFindings, ContainerTraffic, NodeLiveness, NodeStatus, Status};
use weft_model::{CollectTree as _, Label};
use weft_terminal::{
    duration,
    output::{self, Format, Output},
};

use self::{
    rates::{Order, Rate},
    screen::{Screen, rate},
};
use crate::Client;

/// Show live node status and container traffic
///
/// Press q to quit, and t, n or h to sort by traffic, name or host. Scroll with the arrow and page
/// keys. If the output is not a terminal, the table is printed once. Containers on macvlan networks
/// are not listed, because their traffic bypasses weft.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft top
  weft top --once --format json")]
pub(crate) struct Top {
    /// Refresh interval, such as 500ms or 5s
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "2s")]
    interval: Duration,
    /// Measure for one interval, print the table and exit
    #[arg(long)]
    once: bool,
}

/// A snapshot of cluster status and traffic counters.
struct Reading {
    at: Instant,
    status: Status,
    findings: ClusterFindings,
    nodes: Vec<NodeStatus>,
    /// The traffic counters of each container, by node name.
    traffic: BTreeMap<Label, Vec<ContainerTraffic>>,
}

impl Top {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let interval = self.interval.max(MIN_INTERVAL);
        if interval != self.interval {
            output::warn(format_args!("--interval is raised to its minimum of {interval:?}"));
        }

        let before = read(agent).await?;
        if self.once || out.format == Format::Json || !io::stdout().is_terminal() {
            tokio::time::sleep(interval).await;
            let rates = rates::between(&before, &read(agent).await?, Order::Traffic);
            return Ok(out.show_all(&rates, HEADINGS, row)?);
        }

        let mut terminal = ratatui::try_init()?;
        // Use a client without progress messages, which would overwrite the screen.
        let shown = live(&agent.without_progress(), interval, before, &mut terminal).await;
        ratatui::restore();
        shown
    }
}

/// Redraws the screen after each key press or new reading, until the user quits. The rates come
/// from the last two readings, and are zero until there are two.
async fn live(
    agent: &Client,
    interval: Duration,
    mut before: Reading,
    terminal: &mut ratatui::DefaultTerminal,
) -> anyhow::Result<()> {
    let mut screen = Screen::default();
    let mut after = None;
    loop {
        let latest = after.as_ref().unwrap_or(&before);
        let rates = rates::between(&before, latest, screen.order);
        terminal.draw(|frame| {
            screen.draw(frame, &latest.status, &latest.findings, &latest.nodes, &rates)
        })?;

        let due = latest.at + interval;
        let pressed = spawn_blocking(move || key_until(due)).await??;
        match pressed {
            Some(key) if is_quit(&key) => return Ok(()),
            Some(key) => screen.press(key.code),
            // No key was pressed, so take a new reading. The previous one becomes `before`.
            None => {
                let reading = read(agent).await?;
                if let Some(last) = after.replace(reading) {
                    before = last;
                }
            }
        }
    }
}

/// Waits for a key press. Returns `None` when `due` passes or the terminal is resized.
fn key_until(due: Instant) -> io::Result<Option<KeyEvent>> {
    loop {
        if !event::poll(due.saturating_duration_since(Instant::now()))? {
            return Ok(None);
        }
        match event::read()? {
            Event::Key(key) if key.is_press() => return Ok(Some(key)),
            // Redraw at the new terminal size.
            Event::Resize(..) => return Ok(None),
            _ => {}
        }
    }
}

fn is_quit(key: &KeyEvent) -> bool {
    let interrupts =
        key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c');
    interrupts || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc)
}

async fn read(agent: &Client) -> anyhow::Result<Reading> {
    let status = agent.status().await?;
    let nodes = agent.nodes().await?;

    let at = Instant::now();
    let findings = weft_terminal::findings::of_cluster(agent, &status);
    let (findings, traffic) = tokio::join!(findings, read_traffic(agent, &nodes));
    Ok(Reading { at, status, findings: findings?, nodes, traffic })
}

/// Fetches the traffic counters of every live node, by its name. Skips nodes that do not respond.
pub(super) async fn read_traffic(
    agent: &Client,
    nodes: &[NodeStatus],
) -> BTreeMap<Label, Vec<ContainerTraffic>> {
    let mut requests = JoinSet::new();
    for node in nodes.iter().filter(|node| node.state == NodeLiveness::Alive) {
        let agent = agent.without_progress().with_deadline(TRAFFIC_DEADLINE);
        let node = node.clone();
        requests.spawn(async move {
            let traffic = agent.traffic_on(&node).await.ok()?;
            Some((node.name, traffic))
        });
    }
    requests.join_all().await.into_iter().flatten().collect_tree()
}

const TRAFFIC_DEADLINE: Duration = Duration::from_secs(5);
const HEADINGS: [&str; 6] = ["CONTAINER", "NETWORK", "HOST", "RX", "TX", "PACKETS/S"];

fn row(container: &Rate) -> [String; 6] {
    [
        container.name.to_string(),
        container.network.to_string(),
        container.host.to_string(),
        rate(container.received),
        rate(container.sent),
        format!("{:.0}", container.packets),
    ]
}

const MIN_INTERVAL: Duration = Duration::from_millis(200);
