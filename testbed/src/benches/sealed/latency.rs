//! Benchmark of the round-trip time through encrypted networks and other tunnels.

use std::net::SocketAddr;

use anyhow::bail;
use weft_testbed::{
    Place, Wire,
    report::{Figure, Target},
};

use super::{
    contender::{Contender, Underlay},
    ends::{Ends, versions},
};
use crate::benches::path_cost::{Operation, Path, measure};

/// Compare the round-trip time of encrypted networks with that of other tunnels
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of rounds; each round measures every tunnel for a millisecond
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
}

/// Each tunnel, and the name of the result that compares weft with it.
const TUNNELS: [(&str, Contender, Option<&str>); 6] = [
    ("weft encrypted", Contender::Sealed, None),
    ("weft encrypted (control)", Contender::Sealed, None),
    ("nebula", Contender::Nebula, Some("sealed_round_trip_of_nebula")),
    ("boringtun", Contender::Boringtun, Some("sealed_round_trip_of_boringtun")),
    ("wireguard-go", Contender::WireguardGo, None),
    ("kernel VXLAN", Contender::Vxlan, None),
];
const PORT: u16 = 80;

#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    // All tunnels run at once, so each has its own pair of hosts.
    let start = |(_, contender, _): (_, Contender, _)| {
        let underlay = Underlay::build(Wire::Plain, &[contender])?;
        anyhow::Ok((underlay.start(contender)?, underlay))
    };
    let running = TUNNELS.into_iter().map(start).collect::<anyhow::Result<Vec<_>>>()?;
    let paths = TUNNELS.iter().zip(&running).map(|((name, ..), (ends, _))| path(name, ends));
    let paths = paths.collect::<anyhow::Result<Vec<_>>>()?;

    println!("{} rounds; medians with 95% intervals; {}", options.rounds, versions()?);
    let mut figures = Vec::new();
    for (title, operation) in
        [("After a pause", Operation::LoneRoundTrip), ("Back to back", Operation::RoundTrip)]
    {
        let rates = measure(&paths, operation, options.rounds.into())?;
        println!("\n{title:<26}{:>8}   weft's time relative to this one", "µs");
        for ((name, _, result), own) in TUNNELS.into_iter().zip(&rates) {
            let ratio = own.relative_to(&rates[0]);
            println!("{name:<26}{:>8.1}   {ratio}", 1e6 / own.median());
            let result = result.filter(|_| operation == Operation::LoneRoundTrip);
            let (value, target) = (ratio.median, Target::AtMost(1.0));
            figures.extend(result.map(|name| Figure { name, value, unit: "x", target }));
        }
    }
    figures.iter().for_each(|figure| println!("{figure}"));
    for (ends, underlay) in running {
        drop(ends);
        underlay.finish();
    }
    Ok(())
}

fn path(name: &'static str, ends: &Ends) -> anyhow::Result<Path> {
    let (Place::Container(client), Place::Container(server)) = (&ends.from, &ends.to) else {
        bail!("{name} does not connect containers");
    };
    Path::between(name, client, server, SocketAddr::new(ends.address, PORT))
}
