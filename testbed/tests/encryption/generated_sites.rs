//! Generates sites from a seed, disturbs them, and compares their traffic with a model.
//!
//! A site has three to five members on public links, on private ones or behind NAT. Its steps
//! reboot, isolate and renumber them. During each outage and after each step, every pair of
//! containers must behave as the [`model`] predicts, on an encrypted network and on a plain one. A
//! capture of the simulated Internet must show no clear text that the operator has not chosen.

mod generator;
mod model;
mod run;
mod site;
mod situations;
mod step;
mod traffic;
mod wiretap;
mod wiring;

use std::{env, sync::Mutex, thread};

use anyhow::{Context as _, ensure};

use self::generator::Scenario;

/// The seed of `make test-all`. It has a gateway with a guest, a server and both kinds of home.
const FIXED_SEED: u64 = 17;
/// The number of sites that run at once, unless `WEFT_SITES_AT_ONCE` is set. They mostly wait.
const SITES_AT_ONCE: usize = 4;

#[test]
fn fixed_site_matches_the_model() -> anyhow::Result<()> {
    run::run(&Scenario::generate(FIXED_SEED))
}

#[test]
#[ignore = "takes two minutes for each seed: run `make test-sites`"]
fn chosen_sites_match_the_model() -> anyhow::Result<()> {
    let seeds = env::var("WEFT_SITE_SEEDS").context("cannot read WEFT_SITE_SEEDS")?;
    let seeds = parse_seeds(&seeds).context("invalid WEFT_SITE_SEEDS")?;
    let at_once = match env::var("WEFT_SITES_AT_ONCE") {
        Ok(text) => text.parse().context("invalid WEFT_SITES_AT_ONCE")?,
        Err(_) => SITES_AT_ONCE,
    };
    ensure!(!seeds.is_empty() && at_once > 0, "no site would run");

    let queue = Mutex::new(seeds.into_iter());
    let next_seed = || queue.lock().unwrap().next();
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    if !passes(seed) {
                        failed.lock().unwrap().push(seed.to_string());
                    }
                }
            });
        }
    });

    let failed = failed.into_inner()?.join(" ");
    ensure!(failed.is_empty(), "to repeat the failures, run: make test-sites SEEDS='{failed}'");
    Ok(())
}

#[test]
fn seeds_are_numbers_and_ranges() {
    assert_eq!(parse_seeds("7 10-12 100+2").unwrap(), [7, 10, 11, 12, 100, 101]);
    assert!(parse_seeds("7,8").is_err());
}

/// Runs one seed, and prints its result at once, because the other seeds may take a long time.
#[expect(clippy::print_stdout, reason = "reports each seed of a long test")]
fn passes(seed: u64) -> bool {
    let result = run::run(&Scenario::generate(seed));
    match &result {
        Ok(()) => println!("seed {seed} passed"),
        Err(error) => println!("{error:#}"),
    }
    result.is_ok()
}

/// Parses words of the forms `SEED`, `FIRST-LAST` and `FIRST+COUNT`.
fn parse_seeds(text: &str) -> anyhow::Result<Vec<u64>> {
    let mut seeds = Vec::new();
    for word in text.split_whitespace() {
        if let Some((first, last)) = word.split_once('-') {
            seeds.extend(first.parse::<u64>()?..=last.parse()?);
        } else if let Some((first, count)) = word.split_once('+') {
            seeds.extend((first.parse::<u64>()?..).take(count.parse()?));
        } else {
            seeds.push(word.parse()?);
        }
    }
    Ok(seeds)
}
