//! Reads and changes the elements of the [admission maps](crate::rules::admitted).

use std::{collections::BTreeMap, net::IpAddr, time::Instant};

use weft_model::{PolicyPort, differences};

use super::ledger::{Change, Elements};
use crate::{
    rules::admitted::{MAPS, USE_TIMEOUT, USED},
    sys::{
        nft::{self, Dumped, Edit, Field, Nft, Value, address_of, bytes, protocol_of},
        reconcile::KernelError,
    },
};

/// Reads the elements of all IPv4 and IPv6 admission maps.
pub(super) fn read(nft: &mut Nft) -> Result<Elements, KernelError> {
    let mut elements = Elements::new();
    for (maps, width) in MAPS.into_iter().zip([4, 16]) {
        for map in maps {
            elements.extend(nft.contents(map)?.iter().filter_map(|(key, mark)| {
                Some((decode(key, width)?, u32::from_ne_bytes(*mark.data().first_chunk()?)))
            }));
        }
    }
    Ok(elements)
}

/// Applies `change` in one transaction.
pub(super) fn apply(nft: &mut Nft, Change { before, after }: &Change) -> Result<(), KernelError> {
    let mut change = nft::Change::default();
    for (&(sender, address, port), old, new) in differences(before, after) {
        let [one_port, all_ports] = MAPS[usize::from(address.is_ipv6())];
        let (table, map) = if port.is_some() { one_port } else { all_ports };
        let new = new.map(|mark| Value::Data(bytes(&[Field::Mark(*mark)])));
        let edit = Edit { key: encode(sender, address, port), gone: old.is_some(), new };
        change.edits.entry((table, map.to_owned())).or_default().push(edit);
    }
    Ok(nft.apply(&change)?)
}

/// Returns the time of the sender's last connection to each address that it has used recently.
pub(super) fn uses(nft: &mut Nft, sender: u32) -> Result<BTreeMap<IpAddr, Instant>, KernelError> {
    let now = Instant::now();
    let mut last_uses = BTreeMap::new();
    let last_use = |element: Dumped<'_>| {
        let address = address_of(element.key.strip_prefix(&sender.to_ne_bytes())?)?;
        // Each connection renews the element's timeout, so the time left shows its age.
        let age = USE_TIMEOUT.saturating_sub(element.expires_in()?);
        Some((address, now.checked_sub(age)?))
    };
    for set in USED {
        last_uses
            .extend(nft.gather(set, |uses: &mut Vec<_>, element| uses.extend(last_use(element)))?);
    }
    Ok(last_uses)
}

pub(super) fn clear_uses(
    nft: &mut Nft,
    sender: u32,
    addresses: impl Iterator<Item = IpAddr>,
) -> Result<(), KernelError> {
    let mut keys = [Vec::new(), Vec::new()];
    for address in addresses {
        keys[usize::from(address.is_ipv6())].push(encode(sender, address, None));
    }

    for (set, keys) in USED.into_iter().zip(keys) {
        nft.delete_expiring(set, keys)?;
    }
    Ok(())
}

fn encode(sender: u32, address: IpAddr, port: Option<PolicyPort>) -> Vec<u8> {
    let mut fields = vec![Field::Priority(sender), Field::Ip(address)];
    if let Some(PolicyPort { protocol, port }) = port {
        fields.extend([Field::Protocol(protocol), Field::Port(port.get())]);
    }
    bytes(&fields)
}

/// Reverses [`encode`] for an address of `width` bytes.
fn decode(key: &[u8], width: usize) -> Option<(u32, IpAddr, Option<PolicyPort>)> {
    let (sender, rest) = key.split_first_chunk()?;
    let (address, rest) = rest.split_at_checked(width)?;
    let port = match *rest {
        [] => None,
        // nftables pads each field to four bytes.
        [protocol, _, _, _, high, low, _, _] => Some(PolicyPort {
            protocol: protocol_of(protocol)?,
            port: u16::from_be_bytes([high, low]).try_into().ok()?,
        }),
        _ => return None,
    };
    Some((u32::from_ne_bytes(*sender), address_of(address)?, port))
}
