//! Parsers for values that users write as text: in flags, labels, driver options and CNI arguments.
//!
//! Every parser ignores surrounding whitespace and the letter case of keywords. No parser truncates
//! a value or falls back to a default. Gossip records are not decoded with these parsers, because
//! the accepted spellings may change, and all releases must read a record in the same way.

use std::{net::IpAddr, num::NonZeroU16};

use ipnet::IpNet;

use crate::{InvalidName, Label, Protocol};

/// The error for text that is not a value of the expected kind.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("invalid {kind} {text:?}: expected {expected}")]
pub struct InvalidValue {
    kind: &'static str,
    text: String,
    expected: String,
}

impl InvalidValue {
    fn new(kind: &'static str, text: &str, expected: impl Into<String>) -> Self {
        Self { kind, text: text.to_owned(), expected: expected.into() }
    }

    /// Returns a description of the valid values, for callers that build their own error message.
    pub fn expected(&self) -> &str {
        &self.expected
    }
}

impl From<InvalidValue> for String {
    fn from(error: InvalidValue) -> Self {
        error.to_string()
    }
}

/// Removes surrounding whitespace and byte order marks.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Splits a comma-separated list into its trimmed, non-empty items.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(trim).filter(|item| !item.is_empty())
}

/// Parses one of the keywords in `choices`. `kind` names the value in the error.
pub fn keyword<T: Copy>(
    kind: &'static str,
    text: &str,
    choices: &[(&str, T)],
) -> Result<T, InvalidValue> {
    if let Some((_, value)) = choices.iter().find(|(word, _)| word.eq_ignore_ascii_case(trim(text)))
    {
        return Ok(*value);
    }

    let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
    let expected = match words.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} or {last}", rest.join(", ")),
        _ => words.concat(),
    };
    Err(InvalidValue::new(kind, text, expected))
}

/// Parses a boolean in any spelling that Docker or YAML accepts, such as `True`, `1` or `no`.
pub fn boolean(text: &str) -> Result<bool, InvalidValue> {
    match trim(text).to_ascii_lowercase().as_str() {
        "true" | "t" | "1" | "yes" | "on" => Ok(true),
        "false" | "f" | "0" | "no" | "off" => Ok(false),
        _ => Err(InvalidValue::new("boolean", text, "true or false")),
    }
}

/// Parses a boolean driver option. An option without a value is true, as in Docker.
pub fn switch(text: &str) -> Result<bool, InvalidValue> {
    if trim(text).is_empty() { Ok(true) } else { boolean(text) }
}

/// Parses a TCP or UDP port.
pub fn port(text: &str) -> Result<NonZeroU16, InvalidValue> {
    trim(text).parse().map_err(|_| InvalidValue::new("port", text, "a number from 1 to 65535"))
}

/// Parses `tcp` or `udp`.
pub fn protocol(text: &str) -> Result<Protocol, InvalidValue> {
    keyword("protocol", text, &[("tcp", Protocol::Tcp), ("udp", Protocol::Udp)])
}

/// Parses an IPv4 or IPv6 address.
pub fn address(text: &str) -> Result<IpAddr, InvalidValue> {
    let expected = "an address such as 192.0.2.1 or fd00::1";
    trim(text).parse().map_err(|_| InvalidValue::new("IP address", text, expected))
}

/// Parses an address range in CIDR notation, or a single address.
///
/// Host bits are an error: `10.0.0.5/8` could mean one address or sixteen million.
pub fn cidr(text: &str) -> Result<IpNet, InvalidValue> {
    let invalid = |expected: String| InvalidValue::new("address range", text, expected);
    let net = trim(text).parse::<IpNet>().or_else(|_| address(text).map(IpNet::from));
    let net = net.map_err(|_| invalid("CIDR notation, such as 192.0.2.0/24".into()))?;
    if net == net.trunc() {
        return Ok(net);
    }
    Err(invalid(format!("{} for the range, or {} for the address", net.trunc(), net.addr())))
}

/// Parses the name of a node, network, endpoint or service.
pub fn name(text: &str) -> Result<Label, InvalidName> {
    trim(text).parse()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_and_surrounding_blanks_are_ignored() {
        for text in ["true", "True", " TRUE\r\n", "\u{feff}1", "yes"] {
            assert_eq!((boolean(text), switch(text)), (Ok(true), Ok(true)), "{text:?}");
        }
        assert_eq!(switch("False "), Ok(false));
        assert_eq!(switch(""), Ok(true));
        assert_eq!(protocol(" UDP"), Ok(Protocol::Udp));
        assert_eq!(port("80\r").map(NonZeroU16::get), Ok(80));
        assert_eq!(name(" Web\r\n").unwrap().as_str(), "web");
        assert_eq!(address(" FD00::1").unwrap().to_string(), "fd00::1");
        assert_eq!(list(" a, b ,,").collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn invalid_text_never_becomes_a_value() {
        assert!(["", "ture", "2", "true false"].iter().all(|bad| boolean(bad).is_err()));
        assert!(["", "0", "65616", "80x", "8 0"].iter().all(|bad| port(bad).is_err()));
        let error = protocol("sctp").unwrap_err();
        assert_eq!(error.to_string(), "invalid protocol \"sctp\": expected tcp or udp");
    }

    #[test]
    fn cidr_accepts_addresses_and_refuses_host_bits() {
        for (text, net) in
            [("10.0.0.5", "10.0.0.5/32"), (" ::/0", "::/0"), ("10.0.0.0/8", "10.0.0.0/8")]
        {
            assert_eq!(cidr(text).unwrap().to_string(), net);
        }
        let error = cidr("10.0.0.5/8").unwrap_err();
        assert_eq!(error.expected(), "10.0.0.0/8 for the range, or 10.0.0.5 for the address");
        assert!(["", "10.0.0/8", "10.0.0.0/33", "any"].iter().all(|bad| cidr(bad).is_err()));
    }
}
