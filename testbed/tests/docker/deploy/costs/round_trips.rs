//! The round trips that an unchanged deployment makes in sequence.
//!
//! A relay in the SSH command delays all input by a second. The command then takes a second longer
//! for each round trip in its longest sequence, whatever its protocol. The login is not delayed, and
//! requests that overlap count once.

use std::{fs, time::Duration};

use anyhow::ensure;

use super::{
    super::site::{IDLE, Site},
    DEPLOY,
    table::{Row, Table},
};

const DELAY: Duration = Duration::from_secs(1);
const MAX_ROUND_TRIPS: f64 = 20.0;
const CONTROL_ROUND_TRIPS: u32 = 5;

pub(super) fn measure(table: &mut Table) -> anyhow::Result<()> {
    let site = Site::start(5, "shop")?;
    fs::write(site.lab.dir().join("shared/delay.py"), include_str!("delay.py"))?;
    site.write_project(&format!(
        "services:
  web: {{build: web, command: sleep 1d, stop_signal: KILL, volumes: ['./site.conf:/site.conf:ro']}}
  db: {{{IDLE}, volumes: ['data:/data']}}
volumes: {{data: }}"
    ))?;
    site.sh(1, "mkdir web; echo FROM weft-test >web/Dockerfile; echo listen >site.conf")?;

    let control = count(&site, &control_dialogue(&site))?;
    ensure!(
        (control - f64::from(CONTROL_ROUND_TRIPS)).abs() < 1.0,
        "the meter has counted {control:.1} of {CONTROL_ROUND_TRIPS} round trips: is the machine idle?"
    );

    for hosts in [2, 5] {
        let names: Vec<_> = (1..=hosts).map(|host| format!("h{host}")).collect();
        site.sh(1, &format!("{DEPLOY} --place web={}", names.join(",")))?;

        let round_trips = count(&site, DEPLOY)?;
        table.add(Row {
            measure: &format!(
                "Round trips in sequence of an unchanged deployment to {hosts} hosts"
            ),
            weft: format!("{round_trips:.1}"),
            reference: format!("A dialogue of {CONTROL_ROUND_TRIPS}: {control:.1}"),
            required: "At most 20",
            is_met: round_trips.round() <= MAX_ROUND_TRIPS,
        });
    }
    site.lab.finish();
    Ok(())
}

/// Returns a script that sends lines to h2, and waits for the echo of each.
fn control_dialogue(site: &Site) -> String {
    let address = site.lab.host(2).address();
    format!(
        "cd $(mktemp -dp /run); mkfifo echoes
        {{ for n in $(seq {CONTROL_ROUND_TRIPS}); do read -r line; echo $n; done; cat >/dev/null; }} <echoes |
          $WEFT_SSH {address} 'echo; sed -u {CONTROL_ROUND_TRIPS}q' >echoes"
    )
}

fn count(site: &Site, script: &str) -> anyhow::Result<f64> {
    let undelayed = time(site, script, Duration::ZERO)?.min(time(site, script, Duration::ZERO)?);
    let delayed = time(site, script, DELAY)?;
    ensure!(delayed > undelayed, "the relay has not delayed {script}");
    Ok(delayed.saturating_sub(undelayed).div_duration_f64(DELAY))
}

fn time(site: &Site, script: &str, delay: Duration) -> anyhow::Result<Duration> {
    let relay = format!("python3 /usr/local/shared/delay.py {}", delay.as_secs_f64());
    let ran = site.try_sh(1, &format!("WEFT_SSH=\"{relay} $WEFT_SSH\"\n{script}"))?;

    let took = ran.took;
    ran.ok().map(|_| took)
}
