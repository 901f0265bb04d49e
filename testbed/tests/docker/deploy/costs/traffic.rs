//! The SSH traffic of a one-line edit among 50,000 files.

use std::{fs, path::Path};

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::{
    super::site::Site,
    DEPLOY, rsync, start_site,
    table::{Row, Table},
};

/// Counts the bytes of this host's SSH connections, in both directions.
const START_COUNTER: &str = "nft 'add table inet tally; add counter inet tally logins
    add chain inet tally out { type filter hook output priority 0; }
    add chain inet tally in { type filter hook input priority 0; }
    add rule inet tally out tcp dport 22 counter name logins
    add rule inet tally in tcp sport 22 counter name logins'";

pub(super) fn measure(table: &mut Table) -> anyhow::Result<()> {
    let site = start_site("./site:/site:ro")?;
    write_modules(&site.directory(1).join("site/node_modules"))?;
    site.sh(1, &format!("echo first >site/index.html; {DEPLOY} --place web=h2"))?;
    rsync(&site, "-a")?;

    site.sh(1, &format!("echo second >site/index.html; {START_COUNTER}"))?;
    rsync(&site, "-a")?;
    let reference = take_count(&site)?;
    site.sh(1, DEPLOY)?;
    let bytes = take_count(&site)?;

    let page = site.sh(2, "docker exec shop-web-1 cat /site/index.html")?;
    ensure!(page == "second", "the edit has not arrived");
    table.add(Row {
        measure: "Traffic for a one-line edit among 50,000 files",
        weft: format!("{} kB", bytes / 1000),
        reference: format!("rsync: {} kB", reference / 1000),
        required: "Less than rsync",
        is_met: bytes < reference,
    });
    site.lab.finish();
    Ok(())
}

fn write_modules(root: &Path) -> anyhow::Result<()> {
    for package in 0..500 {
        for part in 0..10 {
            let name = format!("package-{package}/lib/part-{part}");
            let directory = root.join(&name);
            fs::create_dir_all(&directory)?;

            for module in 0..10 {
                let path = directory.join(format!("module-{module}.js"));
                fs::write(path, format!("{name} {module}\n"))?;
            }
        }
    }
    Ok(())
}

/// Returns the counted bytes, and resets the counter.
fn take_count(site: &Site) -> anyhow::Result<u64> {
    let listing = site.sh(1, "nft --json reset counter inet tally logins")?;
    let parsed: Value = serde_json::from_str(&listing)?;

    let mut objects = parsed["nftables"].as_array().into_iter().flatten();
    let bytes = objects.find_map(|object| object["counter"]["bytes"].as_u64());
    bytes.filter(|bytes| *bytes > 0).with_context(|| format!("no traffic was counted: {listing}"))
}
