//! Extracts the addresses that an upstream reply gives for the queried name.

use std::net::IpAddr;

use domain::{
    base::{Message, ParsedName, iana::Rcode},
    rdata::{A, Aaaa, Cname, Mx, Txt},
};

use crate::gate::Answer;

/// The maximum number of CNAME records that are followed. The limit also stops a CNAME loop.
const MAX_ALIASES: usize = 16;
const MAX_NAME_BYTES: usize = 254;

/// Returns the records in the answer section that belong to the queried name or its CNAME chain.
/// The result is empty if the reply is malformed or reports an error.
///
/// IPv4-mapped IPv6 addresses are returned as IPv4 addresses, because a client connects to them
/// over IPv4.
pub(crate) fn answer_of(reply: &[u8]) -> Answer {
    let Ok(message) = Message::from_slice(reply) else { return Answer::default() };
    if message.header().rcode() != Rcode::NOERROR {
        return Answer::default();
    }
    let Ok(question) = message.sole_question() else { return Answer::default() };
    let Ok(answer) = message.answer() else { return Answer::default() };

    // The chain is the queried name, followed by the target of each CNAME.
    let mut chain = vec![*question.qname()];
    while chain.len() <= MAX_ALIASES {
        let mut aliases = answer.limit_to_in::<Cname<_>>().flatten();
        let Some(alias) = aliases.find(|alias| chain.last() == Some(alias.owner())) else { break };
        chain.push(*alias.data().cname());
    }

    let v4 = answer.limit_to_in::<A>().flatten().filter(|record| chain.contains(record.owner()));
    let v6 = answer.limit_to_in::<Aaaa>().flatten().filter(|record| chain.contains(record.owner()));
    let v4 = v4.map(|record| IpAddr::V4(record.data().addr()));
    let addresses = v4.chain(v6.map(|record| record.data().addr().to_canonical())).collect();

    let normalise = |name: &ParsedName<_>| {
        name.to_string().to_ascii_lowercase().trim_end_matches('.').to_owned()
    };
    // Mail hosts are the targets of MX records, and the hosts that SPF policies in TXT records
    // name.
    let exchangers =
        answer.limit_to_in::<Mx<_>>().flatten().map(|record| normalise(record.data().exchange()));
    let txt_records = answer.limit_to_in::<Txt<_>>().flatten();
    let senders = txt_records.flat_map(|record| spf_hosts(&record.data().text::<Vec<u8>>()));
    Answer {
        addresses,
        aliases: chain[1..].iter().map(normalise).collect(),
        mail_hosts: exchangers.chain(senders).collect(),
    }
}

/// Returns the hosts in the `a:` and `exists:` terms of an SPF record. A mail server resolves them
/// when it checks a sender (RFC 7208 §5.3, §5.7).
fn spf_hosts(record: &[u8]) -> Vec<String> {
    let record = String::from_utf8_lossy(record).to_ascii_lowercase();
    let terms = record.strip_prefix("v=spf1 ").unwrap_or_default().split(' ');
    let hosts = terms.filter_map(|term| {
        match term.trim_start_matches(['+', '-', '~', '?']).split_once(':')? {
            ("a" | "exists", host) => {
                host.split('/').next().filter(|name| name.len() <= MAX_NAME_BYTES)
            }
            _ => None,
        }
    });
    hosts.map(|host| host.trim_end_matches('.').to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use domain::base::{MessageBuilder, Name, Rtype, iana::Class};

    use super::*;

    #[test]
    fn mx_and_spf_records_name_mail_hosts() {
        let name = |text| Name::vec_from_str(text).unwrap();
        let mut question = MessageBuilder::new_vec().question();
        question.push((name("shop.example"), Rtype::ANY)).unwrap();
        let mut answer = question.answer();
        answer.push((name("shop.example"), 60, Mx::new(10, name("MX.mail.example")))).unwrap();
        for text in ["v=spf1 +a:out.example/28 include:other.example -all", "not a:host.example"] {
            let record = Txt::<Vec<u8>>::build_from_slice(text.as_bytes()).unwrap();
            answer.push((name("shop.example"), 60, record)).unwrap();
        }
        assert_eq!(answer_of(&answer.finish()).mail_hosts, ["mx.mail.example", "out.example"]);
    }

    #[test]
    fn only_records_on_the_chain_count() {
        let name = |text: &str| Name::<Vec<u8>>::vec_from_str(text).unwrap();
        let v4 = |owner, last| (name(owner), Class::IN, 60, A::from_octets(192, 0, 2, last));
        let mut query = MessageBuilder::new_vec().question();
        query.push((name("api.example.com"), Rtype::A)).unwrap();
        let mut answer = query.answer();
        answer.push(v4("edge.example.net", 1)).unwrap();
        for (owner, target) in [
            ("cdn.example.net", "EDGE.example.net"),
            ("API.example.com", "cdn.example.net"),
            ("edge.example.net", "api.example.com"),
            ("other.example.com", "bank.example.org"),
        ] {
            answer.push((name(owner), Class::IN, 60, Cname::new(name(target)))).unwrap();
        }
        answer.push(v4("bank.example.org", 2)).unwrap();
        answer
            .push((name("api.example.com"), Class::CH, 60, A::from_octets(192, 0, 2, 3)))
            .unwrap();
        let mapped = Aaaa::new("::ffff:192.0.2.4".parse().unwrap());
        answer.push((name("edge.example.net"), Class::IN, 60, mapped)).unwrap();
        let mut additional = answer.additional();
        additional.push(v4("api.example.com", 5)).unwrap();
        let reply = additional.finish();
        let Answer { addresses, aliases, .. } = answer_of(&reply);
        assert_eq!(aliases[..2], ["cdn.example.net", "edge.example.net"]);
        assert_eq!(addresses, [1, 4].map(|last| IpAddr::from([192, 0, 2, last])));
        for length in 0..reply.len() {
            assert!(answer_of(&reply[..length]).addresses.len() <= 2);
        }
    }
}
