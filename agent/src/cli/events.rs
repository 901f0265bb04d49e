use std::io::Write as _;

use clap::Args;

use super::{
    Client, escape,
    output::{Format, Output},
};
use crate::api::types::Event;

/// Show cluster events
///
/// Lists changes to nodes, networks, containers, services and findings, as seen by this host. The
/// agent keeps the last 1,000 events since it started. State that it receives in the first seconds
/// after starting produces no events.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft events
  weft events --watch --format json | jq .subject")]
pub(super) struct Events {
    /// Keep running and print new events as they occur
    #[arg(long, short)]
    watch: bool,
}

/// The long-poll timeout of each request, in seconds.
const WAIT: u64 = 30;

impl Events {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let mut events: Vec<Event> = agent.get("/v1/events").await?;
        if !self.watch {
            return Ok(out.show_all(&events, ["TIME", "KIND", "SUBJECT", "STATE"], row)?);
        }
        let (agent, mut last) = (agent.without_progress(), 0);
        loop {
            for event in &events {
                match out.format {
                    Format::Json => out.json_line(event)?,
                    Format::Table => writeln!(out, "{}", escape::line(&row(event).join("  ")))?,
                }
                last = event.number;
            }
            out.flush()?;
            events = agent.get(&format!("/v1/events?after={last}&wait={WAIT}")).await?;
        }
    }
}

fn row(event: &Event) -> [String; 4] {
    // The JSON values are released and cannot change, so only the table uses the usual terms.
    let state = match event.state.as_str() {
        "not heard" => "unreachable",
        "there" => "available",
        "over" => "resolved",
        state => state,
    };
    [event.time.clone(), event.kind.clone(), event.subject.clone(), state.to_owned()]
}
