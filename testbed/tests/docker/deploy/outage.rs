//! Measures the time for which a move stops its service. `make bench-deploy` prints it.

use std::time::Duration;

use weft_testbed::Link;

use super::site::{IDLE, Site};

/// Compares the outage of a move with `tar | ssh`. A second run of that is the control.
#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
fn outage_of_a_move() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let link = Link::default().delay(Duration::from_millis(20));
    site.lab.set_link(1, 2, link.rate(200.0, Duration::from_millis(100)))?;
    site.write_project(&format!(
        "services: {{db: {{{IDLE}, volumes: ['data:/data']}}, web: {{{IDLE}}}}}\nvolumes: {{data: }}"
    ))?;
    site.deploy("--place web=h2")?.ok()?;
    let volume = "/var/lib/docker/volumes/shop_data/_data";
    site.sh(
        1,
        &format!("head -c 1000000000 /dev/urandom | split -b 100000 -a 3 - {volume}/; sync"),
    )?;

    let copy = |name: &str| -> anyhow::Result<f64> {
        let unpack = format!("mkdir {name}; tar -xC {name}; sync -f {name}");
        let ran = site.try_sh(
            1,
            &format!("tar -cC {volume} . | $WEFT_SSH {} '{unpack}'", site.lab.host(2).address()),
        )?;
        let seconds = ran.took.as_secs_f64();
        ran.ok().map(|_| seconds)
    };
    let reference = copy("reference")?;
    let control = copy("control")?;

    let began = site.sh(1, "date +%s")?;
    site.deploy("--place db=h2")?.ok()?;
    let time_of = |host, event: &str| -> anyhow::Result<f64> {
        let filter = format!("--filter container=shop-db-1 --filter event={event}");
        let events = format!(
            "docker events --since {began} --until $(date +%s) {filter} --format '{{{{.TimeNano}}}}'"
        );
        Ok(site.sh(host, &format!("{events} | head -n 1"))?.parse::<f64>()? / 1e9)
    };
    let outage = time_of(2, "start")? - time_of(1, "kill")?;

    println!(
        "tar | ssh {reference:.1} s, control {:.2}, outage of the move {outage:.1} s or {:.2}",
        control / reference,
        outage / reference
    );
    assert_eq!(site.sh(2, &format!("ls {volume} | wc -l"))?, "10000");
    site.lab.finish();
    Ok(())
}
