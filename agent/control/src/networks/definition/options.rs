//! Parses and validates network options (`--opt KEY=VALUE`).

use weft_model::{
    Driver, Family, InterfaceName, Macvlan, MacvlanMode, NetworkOptions, Pool, parse,
};

use crate::{
    refusal::{Refusal, refuse},
    request::CreateNetwork,
};

/// The settings parsed from a request's `options` and the equivalent top-level fields.
pub(super) struct ParsedOptions {
    pub(super) encrypted: bool,
    pub(super) options: NetworkOptions,
}

/// Parses the options of `request`.
///
/// # Errors
///
/// Fails if an option is unknown, has an invalid value or is not supported by the driver.
pub(super) fn options(request: &CreateNetwork) -> Result<ParsedOptions, Refusal> {
    let mut encrypted = request.encrypted;
    let mut options = NetworkOptions {
        macvlan: (request.driver == Driver::Macvlan).then(Macvlan::default),
        ..NetworkOptions::default()
    };

    for (key, value) in &request.options {
        match key.as_str() {
            "mtu" => options.mtu = Some(mtu(value)?),
            "multicast" => {
                options.multicast = parse_bool(key, value)?;
                if request.driver.is_local() && options.multicast {
                    return refuse("options", multicast_needs_overlay(request));
                }
            }

            "transient" => options.transient = parse_bool(key, value)?,
            "icc" | DOCKER_ICC => {
                options.isolated = !parse_bool(key, value)?;
                if request.driver == Driver::Macvlan && options.isolated {
                    return refuse("options", icc_needs_bridge(request, key, value));
                }
            }

            "parent" | "macvlan_mode" => {
                let Some(macvlan) = &mut options.macvlan else {
                    return refuse("options", needs_macvlan(request, key, value));
                };
                match key.as_str() {
                    "parent" => macvlan.parent = Some(parent(value)?),
                    _ => macvlan.mode = mode(value)?,
                }
            }

            "encrypted" => {
                encrypted = parse_bool(key, value)?;
                if request.encrypted && !encrypted {
                    return refuse("options", contradicts_encrypted(value));
                }
            }
            _ => return refuse("options", unknown_option(request, key)),
        }
    }

    if request.driver.is_local() && encrypted {
        return refuse(
            "encrypted",
            format!(
                "cannot encrypt network {}: its traffic never passes between hosts; omit \
                 --encrypted, or use `-d overlay`",
                request.name
            ),
        );
    }
    Ok(ParsedOptions { encrypted, options })
}

fn multicast_needs_overlay(request: &CreateNetwork) -> String {
    format!(
        "option multicast requires the overlay driver, but network {} is local to this host; omit \
         the option",
        request.name
    )
}

fn icc_needs_bridge(request: &CreateNetwork, key: &str, value: &str) -> String {
    format!(
        "option {key}={value} requires the overlay or bridge driver; create network {} with \
         `-d bridge`",
        request.name
    )
}

fn needs_macvlan(request: &CreateNetwork, key: &str, value: &str) -> String {
    format!(
        "option {key}={value} requires the macvlan driver; create network {} with `-d macvlan`",
        request.name
    )
}

fn contradicts_encrypted(value: &str) -> String {
    format!("option encrypted={value} conflicts with --encrypted; specify only one of them")
}

fn unknown_option(request: &CreateNetwork, key: &str) -> String {
    format!(
        "unknown option {key} for network {}; valid options are mtu, multicast, encrypted, icc, \
         transient, parent and macvlan_mode",
        request.name
    )
}

/// Rejects an MTU below the IPv6 minimum (RFC 8200 §5) on a network with an IPv6 subnet.
pub(super) fn check_ipv6_mtu(options: &NetworkOptions, pools: &[Pool]) -> Result<(), Refusal> {
    let has_v6 = pools.iter().any(|pool| pool.subnet.family() == Family::V6);
    match options.mtu.filter(|mtu| has_v6 && *mtu < MIN_MTU_V6) {
        None => Ok(()),
        Some(mtu) => refuse(
            "options",
            format!(
                "option mtu={mtu} is too small for IPv6; set an MTU of at least {MIN_MTU_V6}, \
                 or create the network without IPv6"
            ),
        ),
    }
}

fn mtu(value: &str) -> Result<u16, Refusal> {
    if let Ok(mtu) = parse::trim(value).parse()
        && MTU_RANGE.contains(&mtu)
    {
        return Ok(mtu);
    }

    let (least, most) = MTU_RANGE.into_inner();
    refuse(
        "options",
        format!("invalid option mtu={value}: expected a number of bytes from {least} to {most}"),
    )
}

fn parent(name: &str) -> Result<InterfaceName, Refusal> {
    parse::trim(name).parse().map_err(|error| {
        Refusal::field("options", format!("invalid option parent={name}: {error}"))
    })
}

fn mode(name: &str) -> Result<MacvlanMode, Refusal> {
    let choices = MacvlanMode::ALL.map(|mode| (mode.as_str(), mode));
    let mode = parse::keyword("mode", name, &choices).ok();
    mode.ok_or_else(|| {
        let names = MacvlanMode::ALL.map(MacvlanMode::as_str).join(", ");
        Refusal::field(
            "options",
            format!("invalid option macvlan_mode={name}: expected one of {names}"),
        )
    })
}

/// Docker's name for the `icc` option.
const DOCKER_ICC: &str = "com.docker.network.bridge.enable_icc";

/// Parses a boolean option. An empty value means true, as in Docker.
fn parse_bool(key: &str, value: &str) -> Result<bool, Refusal> {
    parse::switch(value).or_else(|error| {
        refuse("options", format!("invalid option {key}={value}: expected {}", error.expected()))
    })
}

/// Valid MTUs in bytes, from the datagram size that every IPv4 host must accept (RFC 791) to the
/// largest VXLAN payload.
const MTU_RANGE: std::ops::RangeInclusive<u16> = 576..=65_450;
const MIN_MTU_V6: u16 = 1280;
