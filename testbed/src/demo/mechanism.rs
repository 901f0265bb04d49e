//! Shows how one container becomes reachable from another host.
//!
//! The record comes from h1's agent, the FDB entry from h1's kernel, and the DNS answer from a query
//! in a container there. The demo fails unless all three agree.

use std::net::IpAddr;

use anyhow::{Context as _, bail, ensure};
use weft_testbed::{Host, Lab, NetworkView, eventually};

use super::{TIMEOUT, show, title, until_it_prints, weft};

/// The fields of an endpoint record from which other hosts derive their entries.
#[derive(Debug)]
struct Record {
    address: IpAddr,
    mac: String,
}

pub(super) fn run(lab: &Lab) -> anyhow::Result<()> {
    title("How it works: h1 derives an FDB entry and a DNS answer from h2's record");
    let observer = lab.host(1);
    let owner = lab.host(2);

    // Only a plain network has a VXLAN device, and only on the hosts that have a container on it.
    weft(observer, "network create plain")?;
    start_container(observer, "app")?;
    start_container(owner, "db")?;

    let table = until_it_prints(observer, "weft ps --node h2", " db ")?;
    show(table.lines());
    let record = Record::parse(&table)?;

    let namespace = NetworkView::read(observer, "plain")?.namespace();
    let list = format!("bridge -n {namespace} fdb show dev vx0 | grep dst");
    let entries = until_it_prints(observer, &list, " dst ")?;
    show(entries.lines());
    record.check_fdb(&entries, owner.address())?;

    let query = "weft run --network plain --name dns -- busybox nslookup -type=a db";
    let response = until_it_prints(observer, query, "Name:")?;
    show(response.lines().filter(|line| !line.is_empty()));
    record.check_dns(&response)
}

fn start_container(host: &Host, name: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, "the host lists the network", || host.weft("network inspect plain")?.ok())?;
    weft(host, &format!("run -d --network plain --name {name} -- sleep infinity"))?;
    Ok(())
}

impl Record {
    /// Reads the only row in the output of `weft ps`.
    fn parse(table: &str) -> anyhow::Result<Self> {
        let cells: Vec<_> = table.lines().skip(1).flat_map(str::split_whitespace).collect();
        let [_endpoint, _name, _network, address, mac, _node, _state] = cells[..] else {
            bail!("expected one container in:\n{table}");
        };

        let (address, _prefix_length) =
            address.split_once('/').context("the address has no prefix length")?;
        let address = address.parse().with_context(|| format!("invalid address {address}"))?;
        Ok(Self { address, mac: mac.to_owned() })
    }

    /// Checks that the output of `bridge fdb show` sends this MAC address to `owner`.
    fn check_fdb(&self, entries: &str, owner: IpAddr) -> anyhow::Result<()> {
        let expected = format!("{} dst {owner} ", self.mac);
        let is_listed = entries.lines().any(|entry| entry.starts_with(&expected));
        ensure!(is_listed, "the FDB does not send {} to {owner}:\n{entries}", self.mac);
        Ok(())
    }

    /// Checks that the output of `nslookup` has this address as its only answer.
    fn check_dns(&self, response: &str) -> anyhow::Result<()> {
        // The server's own address precedes the first name.
        let answers: Vec<_> = response
            .lines()
            .skip_while(|line| !line.starts_with("Name:"))
            .filter_map(|line| line.strip_prefix("Address:"))
            .map(str::trim)
            .collect();

        let expected = self.address.to_string();
        ensure!(answers == [&expected], "DNS does not return {expected} alone:\n{response}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "ENDPOINT NAME NETWORK ADDRESS MAC NODE STATE\n\
                         0a1b2c3d4e5f db plain 10.32.0.2/20 02:00:00:00:00:02 h2 up";

    #[test]
    fn fdb_entry_must_have_the_records_mac_and_host() -> anyhow::Result<()> {
        let record = Record::parse(TABLE)?;
        let owner = "192.0.2.2".parse()?;

        record.check_fdb("02:00:00:00:00:02 dst 192.0.2.2 self permanent", owner)?;
        assert!(record.check_fdb("02:00:00:00:00:03 dst 192.0.2.2 self permanent", owner).is_err());
        assert!(record.check_fdb("02:00:00:00:00:02 dst 192.0.2.22 self", owner).is_err());
        Ok(())
    }

    #[test]
    fn dns_answer_must_be_the_records_address_alone() -> anyhow::Result<()> {
        let record = Record::parse(TABLE)?;

        record.check_dns("Address: 127.0.0.11:53\nName: db\nAddress: 10.32.0.2")?;
        assert!(record.check_dns("Address: 10.32.0.2\nName: db\nAddress: 10.32.0.22").is_err());
        assert!(record.check_dns("Name: db\nAddress: 10.32.0.2\nAddress: 10.32.0.3").is_err());
        Ok(())
    }
}
