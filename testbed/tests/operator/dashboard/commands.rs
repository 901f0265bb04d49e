//! Waits until the page shows what the commands print.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use weft_testbed::{Host, eventually};

use super::{CHIPS, TIMEOUT, browser::Browser};

/// A row of a command's table, by heading.
type Row = BTreeMap<String, String>;

/// Compares the overview with `weft status`, `nodes`, `ps`, `service ls` and `network ls`.
pub(super) fn overview_agrees(host: &Host, browser: &mut Browser) -> anyhow::Result<()> {
    browser.activate("nav a", "Overview")?;
    eventually(TIMEOUT, "the overview agrees with the commands", || {
        let status = host.weft("status")?.stdout;
        let headline = status.lines().take(1).map(str::to_owned);
        same(browser.texts("header [role=status]")?, headline)?;

        let nodes = table(host, "nodes")?;
        let cards = nodes.iter().map(|node| node["NAME"].replace(" *", "") + &node["STATE"]);
        same(browser.texts(".host h3")?, cards)?;
        same(browser.texts(CHIPS)?, chips(&table(host, "ps")?))?;

        let services = table(host, "service ls")?;
        let shown =
            browser.cells("Services", &["Name", "Network", "Published ports", "Backends"])?;
        same(shown, services.iter().map(service_cells))?;

        let mut networks = table(host, "network ls")?;
        networks.retain(|network| network["DRIVER"] == "overlay");
        let shown = browser.cells("Networks", &["Name", "Containers"])?;
        same(shown, networks.iter().map(|network| cells(network, &["NAME", "ENDPOINTS"])))
    })
}

/// Compares the tables below the map with `weft flows` and `weft policy ls`.
pub(super) fn map_agrees(host: &Host, browser: &mut Browser) -> anyhow::Result<()> {
    browser.activate("nav a", "Service map")?;
    eventually(TIMEOUT, "the map's tables agree with the commands", || {
        let flows = table(host, "flows")?;
        let headings = ["SOURCE", "DESTINATION", "PORT", "VERDICT", "COUNT"];
        let shown = ["Source", "Destination", "Port", "Verdict", "Total attempts"];
        same(browser.cells("Flows", &shown)?, flows.iter().map(|flow| cells(flow, &headings)))?;

        let policies = table(host, "policy ls")?;
        let shown = browser.cells("Policies", &["Policy", "Source", "Destination", "Ports"])?;
        same(shown, policies.iter().map(policy_cells))
    })
}

/// Returns the text of each container's chip: its name, and its state unless it is up.
fn chips(endpoints: &[Row]) -> Vec<String> {
    let mut chips = BTreeMap::new();
    for endpoint in endpoints {
        let name = &endpoint["NAME"];
        let chip = match (endpoint["ENDPOINT"].as_str(), endpoint["STATE"].as_str()) {
            ("-", _) => format!("{name} {}", endpoint["NETWORK"]),
            (_, "up") => name.clone(),
            (_, state) => format!("{name} {state}"),
        };
        chips.insert((&endpoint["NODE"], name), chip);
    }
    chips.into_values().collect()
}

fn service_cells(service: &Row) -> Vec<String> {
    let published = match service["PUBLISHED"].as_str() {
        "-" => String::new(),
        ports => ports.to_owned(),
    };
    let backends = match service["BACKENDS"].as_str() {
        "0/0" => "no backends".to_owned(),
        counts => counts.replace('/', " of ") + " ready",
    };
    vec![service["NAME"].clone(), service["NETWORK"].clone(), published, backends]
}

fn policy_cells(policy: &Row) -> Vec<String> {
    let spell_out = |cell: String| match cell.as_str() {
        "*" => "all containers".to_owned(),
        "-" => "all ports".to_owned(),
        _ => cell,
    };
    cells(policy, &["POLICY", "FROM", "TO", "PORTS"]).into_iter().map(spell_out).collect()
}

fn cells(row: &Row, headings: &[&str]) -> Vec<String> {
    headings.iter().map(|heading| row[*heading].clone()).collect()
}

/// Runs a command that prints a table without empty cells.
fn table(host: &Host, args: &str) -> anyhow::Result<Vec<Row>> {
    let text = host.weft(args)?.ok()?;
    let mut lines = text.lines().map(|line| {
        let cells = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
        cells.map(str::to_owned).collect::<Vec<_>>()
    });
    let headings = lines.next().context("the table has no headings")?;
    Ok(lines.map(|cells| headings.iter().cloned().zip(cells).collect()).collect())
}

/// Fails unless the page and the command have the same items in any order, and at least one.
fn same<T: Ord + std::fmt::Debug>(
    mut shown: Vec<T>,
    printed: impl IntoIterator<Item = T>,
) -> anyhow::Result<()> {
    let mut printed = Vec::from_iter(printed);
    printed.sort();
    shown.sort();
    ensure!(shown == printed, "the page shows {shown:?}, and the command {printed:?}");
    ensure!(!shown.is_empty(), "there is nothing to compare");
    Ok(())
}
