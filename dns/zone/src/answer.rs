//! Parses a DNS query and encodes its answer.
//!
//! Nothing in this module blocks or fails. Every packet is answered, forwarded, deferred or
//! dropped.
//!
//! External names queried from an `internal` network get NXDOMAIN rather than REFUSED or SERVFAIL.
//! musl ignores those two codes until it times out, and glibc reports them as temporary failures,
//! which applications retry. The NXDOMAIN has no SOA record, so it is not cached (RFC 2308 §5).

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use domain::{
    base::{
        Message, MessageBuilder, Name, ParsedName, Question, Rtype, Serial, StaticCompressor, Ttl,
        header::HeaderSection,
        iana::{Class, Opcode, OptRcode, Rcode},
        message_builder::{AdditionalBuilder, AnswerBuilder, PushError},
        opt::{Opt, OptRecord},
        rdata::ComposeRecordData,
        record::ComposeRecord,
    },
    rdata::{A, Aaaa, Ptr, Soa, Srv},
};
use rand::RngExt;
use weft_model::{CollectTree as _, DnsName, Family, Label, NetworkId};

use crate::{
    directory::Directory,
    engine::EngineView,
    key::Key,
    project::Collision,
    view::{self, Lookup, Scope, View},
};

/// The transport protocol of a query and its answer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// The origin of a DNS query.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Asker {
    /// The network whose listener received the query.
    pub network: NetworkId,
    pub address: IpAddr,
    pub transport: Transport,
    /// Whether the client has its own resolver for external names. That resolver then enforces the
    /// restrictions of internal networks.
    pub falls_through: bool,
}

/// The action to take for a query.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Reply {
    Answer {
        message: Vec<u8>,
        outcome: Outcome,
        truncated: bool,
        /// Whether the name belongs or belonged to a container and has no address now. The server
        /// must then block search-domain expansions of the name.
        withheld: bool,
    },
    Forward(Forward),
    /// The answer is not known yet. Retry the query after the next directory update.
    Wait,
    /// The packet is shorter than a DNS header or is itself a response. Replying could start a
    /// loop.
    Drop,
}

/// A query to forward to the upstream resolvers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Forward {
    /// The client's query, with its EDNS payload size capped at [`UDP_PAYLOAD`].
    pub query: Vec<u8>,
    /// Maximum answer size that the client accepts, in bytes.
    pub limit: usize,
    pub scope: Scope,
    /// Whether the name is a public alias or has cluster names below it, so that the answer must not
    /// be NXDOMAIN.
    pub name_exists: bool,
}

/// The outcome of a locally answered query.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outcome {
    Answered,
    NoData,
    NxDomain,
    /// The query was rejected with FORMERR, NOTIMP, BADVERS or REFUSED.
    Refused,
}

/// Maximum size of a UDP answer in bytes, even if the client advertises more. This size fits every
/// overlay's MTU (dnsflagday.net 2020).
pub const UDP_PAYLOAD: u16 = 1232;

/// Answers one query from `directory`, or decides to forward, defer or drop it. Also returns the
/// short name on which projects collide, if any.
///
/// `ttl` applies to all records and to negative caching.
pub fn answer(
    packet: &[u8],
    asker: &Asker,
    directory: &Directory,
    engine: EngineView<'_>,
    ttl: Duration,
    rng: &mut impl RngExt,
) -> (Reply, Option<(Collision, Label)>) {
    let view = View::new(directory, asker.network, asker.address, engine);
    (reply(packet, asker, view.as_ref(), ttl, rng), view.and_then(View::into_collision))
}

/// Decides the reply to `packet`. `view` holds the names that the client can see. It is `None` if
/// the directory does not know the client's network yet, in which case a valid query waits.
fn reply(
    packet: &[u8],
    asker: &Asker,
    view: Option<&View<'_>>,
    ttl: Duration,
    rng: &mut impl RngExt,
) -> Reply {
    let query = match Query::parse(packet) {
        Ok(query) => query,
        Err(Rejection::Silent) => return Reply::Drop,
        Err(Rejection::Rcode(rcode)) => {
            return Reply::Answer {
                message: bare(packet, rcode),
                outcome: Outcome::Refused,
                truncated: false,
                withheld: false,
            };
        }
    };

    let forwards = asker.falls_through || view.is_some_and(View::forwards);
    let response =
        ResponseBuilder { query: &query, forwards, limit: query.limit(asker.transport), ttl };

    if let Some(rcode) = query.refusal() {
        return response.empty(rcode, Outcome::Refused);
    }
    let Some(view) = view else { return Reply::Wait };

    let name = query.key();
    let rtype = query.question.qtype();
    let lookup = match view.find_public_records(&name, rtype) {
        Some(lookup) => lookup,
        None if rtype == Rtype::SRV => view.find_backends(&name, rng),
        None => view.find(&name, rng),
    };

    let name_exists = || view.exists(name.as_str()) || view.is_public_alias(name.as_str());
    match lookup {
        Lookup::Pending => Reply::Wait,
        Lookup::External(scope) if forwards => {
            Reply::Forward(query.forward(asker.transport, scope, name_exists()))
        }
        // The query cannot be forwarded. Return an empty answer if the name exists in the cluster,
        // because NXDOMAIN would also deny its addresses and the names below it.
        Lookup::External(_) if name_exists() => response.empty(OptRcode::NOERROR, Outcome::NoData),
        Lookup::External(_) => response.empty(OptRcode::NXDOMAIN, Outcome::NxDomain),
        lookup => response.authoritative(lookup, view.domain(), asker.transport),
    }
}

/// Builds a SERVFAIL answer to `query`.
pub fn servfail(query: &[u8]) -> Vec<u8> {
    without_records(query, OptRcode::SERVFAIL, false)
}

/// Builds a REFUSED answer to `query`, which makes the client try its next server.
pub fn refused(query: &[u8]) -> Vec<u8> {
    without_records(query, OptRcode::REFUSED, false)
}

/// Builds an NXDOMAIN answer to `query`. The answer has no SOA record, so it is not cached.
pub fn nxdomain(query: &[u8]) -> Vec<u8> {
    without_records(query, OptRcode::NXDOMAIN, false)
}

/// Builds an NXDOMAIN answer to `query` that is cacheable for `ttl`. The SOA record names `domain`
/// as the primary server.
pub fn denial(query: &[u8], domain: &DnsName, ttl: Duration) -> Vec<u8> {
    let Ok(query) = Query::parse(query) else { return nxdomain(query) };
    let limit = usize::from(UDP_PAYLOAD);
    let response = ResponseBuilder { query: &query, forwards: true, limit, ttl };
    let zone = query.question.qname().label_count().saturating_sub(1);
    response.negative(zone, OptRcode::NXDOMAIN, domain)
}

/// Builds an empty answer to `query` with the TC bit set, which makes the client retry over TCP.
pub fn truncated(query: &[u8]) -> Vec<u8> {
    without_records(query, OptRcode::NOERROR, true)
}

/// Returns whether the TC bit is set in `reply`.
pub fn is_truncated(reply: &[u8]) -> bool {
    Message::from_slice(reply).is_ok_and(|message| message.header().tc())
}

fn without_records(packet: &[u8], rcode: OptRcode, truncated: bool) -> Vec<u8> {
    let Ok(query) = Query::parse(packet) else {
        return bare(packet, Rcode::FORMERR);
    };
    let limit = usize::from(UDP_PAYLOAD);
    let response = ResponseBuilder { query: &query, forwards: true, limit, ttl: Duration::ZERO };
    let mut answer = response.start(rcode);
    answer.header_mut().set_tc(truncated);
    response.finish(answer.additional(), rcode)
}

/// Builds a header-only answer to a packet that could not be parsed.
fn bare(packet: &[u8], rcode: Rcode) -> Vec<u8> {
    let mut section = HeaderSection::new();
    if let Ok(message) = Message::from_slice(packet) {
        let query = message.header();
        let header = section.header_mut();
        header.set_id(query.id());
        header.set_opcode(query.opcode());
        header.set_rd(query.rd());
    }

    section.header_mut().set_qr(true);
    section.header_mut().set_rcode(rcode);
    section.as_slice().to_vec()
}

/// A fully parsed query.
struct Query<'a> {
    message: &'a Message<[u8]>,
    question: Question<ParsedName<&'a [u8]>>,
    edns: Option<Edns>,
}

/// The client's EDNS OPT record (RFC 6891 §6.1).
#[derive(Clone, Copy, Debug)]
struct Edns {
    /// Byte offset of the OPT record in the packet.
    offset: usize,
    payload: u16,
    version: u8,
    dnssec_ok: bool,
}

enum Rejection {
    Silent,
    Rcode(Rcode),
}

impl<'a> Query<'a> {
    fn parse(packet: &'a [u8]) -> Result<Self, Rejection> {
        let message = Message::from_slice(packet).map_err(|_| Rejection::Silent)?;
        if message.header().qr() {
            return Err(Rejection::Silent);
        }
        if message.header().opcode() != Opcode::QUERY {
            return Err(Rejection::Rcode(Rcode::NOTIMP));
        }
        Self::parse_sections(message).ok_or(Rejection::Rcode(Rcode::FORMERR))
    }

    /// Parses the question and the EDNS record. Returns `None` unless the message has exactly one
    /// question, no answer or authority records, at most one OPT record, and no trailing bytes.
    fn parse_sections(message: &'a Message<[u8]>) -> Option<Self> {
        let counts = message.header_counts();
        if (counts.qdcount(), counts.ancount(), counts.nscount()) != (1, 0, 0) {
            return None;
        }

        let question = message.sole_question().ok()?;
        // Reject a compressed name. The question holds the first name in the packet, so a
        // compression pointer has no valid target.
        if question.qname().is_compressed() {
            return None;
        }

        let mut edns = None;
        let mut additional = message.additional().ok()?;
        // `offset` is the start of the current record, and after the loop the end of the last one.
        let mut offset = additional.pos();
        while let Some(record) = additional.next() {
            let record = record.ok()?;
            if record.rtype() == Rtype::OPT {
                if edns.is_some() || !record.owner().is_root() {
                    return None;
                }
                let Ok(Some(parsed)) = record.to_record::<Opt<_>>() else { return None };
                let opt = OptRecord::from_record(parsed);
                edns = Some(Edns {
                    offset,
                    payload: opt.udp_payload_size(),
                    version: opt.version(),
                    dnssec_ok: opt.dnssec_ok(),
                });
            }
            offset = additional.pos();
        }

        let has_trailing_bytes = offset != message.as_slice().len();
        if has_trailing_bytes { None } else { Some(Self { message, question, edns }) }
    }

    fn key(&self) -> Key {
        let labels = self.question.qname().iter().map(|label| label.as_slice());
        Key::of_wire(labels.filter(|label| !label.is_empty()))
    }

    /// Returns the error code for an unsupported EDNS version, class or record type.
    fn refusal(&self) -> Option<OptRcode> {
        let class = self.question.qclass();
        let rtype = self.question.qtype();
        match (class, rtype) {
            _ if self.edns.is_some_and(|edns| edns.version > 0) => Some(OptRcode::BADVERS),
            (_, Rtype::OPT) => Some(OptRcode::FORMERR),
            (_, Rtype::AXFR | Rtype::IXFR) => Some(OptRcode::REFUSED),
            (_, Rtype::ANY) if matches!(class, Class::IN | Class::ANY) => None,
            // Types 128 to 255 are reserved for query types and meta-types (RFC 6895 §3.1).
            (_, meta) if (128..=255).contains(&meta.to_int()) => Some(OptRcode::NOTIMP),
            (Class::IN | Class::ANY, _) => None,
            _ => Some(OptRcode::REFUSED),
        }
    }

    /// Returns the maximum size in bytes of an answer that the client accepts.
    fn limit(&self, transport: Transport) -> usize {
        match (transport, self.edns) {
            (Transport::Tcp, _) => usize::from(u16::MAX),
            (Transport::Udp, None) => MIN_UDP_PAYLOAD,
            (Transport::Udp, Some(edns)) => {
                usize::from(edns.payload.min(UDP_PAYLOAD)).max(MIN_UDP_PAYLOAD)
            }
        }
    }

    fn forward(&self, transport: Transport, scope: Scope, name_exists: bool) -> Forward {
        let mut query = self.message.as_slice().to_vec();
        if let Some(edns) = self.edns.filter(|edns| edns.payload > UDP_PAYLOAD) {
            // The payload size follows the root name (1 byte) and the record type (2 bytes).
            let at = edns.offset + 3;
            query[at..at + 2].copy_from_slice(&UDP_PAYLOAD.to_be_bytes());
        }
        Forward { query, limit: self.limit(transport), scope, name_exists }
    }

    /// Returns the rightmost `labels` labels of the queried name.
    fn zone(&self, labels: usize) -> ParsedName<&'a [u8]> {
        let qname = self.question.qname();
        let skipped = qname.label_count().saturating_sub(labels + 1);
        qname.iter_suffixes().nth(skipped).unwrap_or(*qname)
    }
}

type Target = StaticCompressor<Vec<u8>>;

/// A builder for the answer to one query.
struct ResponseBuilder<'a> {
    query: &'a Query<'a>,
    forwards: bool,
    limit: usize,
    ttl: Duration,
}

impl ResponseBuilder<'_> {
    fn empty(&self, rcode: OptRcode, outcome: Outcome) -> Reply {
        let message = self.finish(self.start(rcode).additional(), rcode);
        Reply::Answer { message, outcome, truncated: false, withheld: false }
    }

    /// Builds the reply for a name inside the cluster.
    fn authoritative(&self, lookup: Lookup, domain: &DnsName, transport: Transport) -> Reply {
        let mut answer = self.start(OptRcode::NOERROR);
        answer.header_mut().set_aa(true);
        let pushed = self.push_records(&mut answer, &lookup, domain);
        if pushed.is_ok() && answer.counts().ancount() == 0 {
            return self.negative_reply(&lookup, domain);
        }

        // Set the TC bit only over UDP, where the client can get a larger answer by retrying over
        // TCP.
        let truncated = pushed.is_err() && transport == Transport::Udp;
        answer.header_mut().set_tc(truncated);

        let mut additional = answer.additional();
        if !truncated && let Lookup::Targets { targets, .. } = &lookup {
            self.push_addresses(&mut additional, targets);
        }
        let message = self.finish(additional, OptRcode::NOERROR);
        Reply::Answer { message, outcome: Outcome::Answered, truncated, withheld: false }
    }

    /// Adds the records of `lookup` that have the queried type. Fails at the first record that does
    /// not fit into the answer.
    fn push_records(
        &self,
        answer: &mut AnswerBuilder<Target>,
        lookup: &Lookup,
        domain: &DnsName,
    ) -> Result<(), PushError> {
        let rtype = self.query.question.qtype();
        match lookup {
            Lookup::Addresses { ips, .. } => {
                let family = match rtype {
                    Rtype::A => Family::V4,
                    // One record set is a valid answer to an ANY query (RFC 8482 §4.1).
                    Rtype::ANY if ips.iter().any(IpAddr::is_ipv4) => Family::V4,
                    Rtype::AAAA | Rtype::ANY => Family::V6,
                    _ => return Ok(()),
                };
                ips.iter()
                    .filter(|ip| Family::of(**ip) == family)
                    .try_for_each(|ip| self.push_address(answer, *ip))
            }
            Lookup::Pointers { names, .. } if matches!(rtype, Rtype::PTR | Rtype::ANY) => {
                names.iter().try_for_each(|name| self.push(answer, Ptr::new(wire(name.as_str()))))
            }
            Lookup::Targets { targets, .. } => {
                targets.iter().try_for_each(|target| self.push(answer, srv(target)))
            }
            Lookup::Apex { zone } if matches!(rtype, Rtype::SOA | Rtype::ANY) => {
                answer.push(self.soa(*zone, domain))
            }
            _ => Ok(()),
        }
    }

    /// Adds the addresses of SRV targets to the additional section. Records that do not fit are
    /// omitted without setting the TC bit (RFC 2181 §9).
    fn push_addresses(&self, additional: &mut AdditionalBuilder<Target>, targets: &[view::Target]) {
        let named: BTreeMap<&DnsName, &[IpAddr]> =
            targets.iter().map(|target| (&target.name, target.addresses.as_slice())).collect_tree();
        for (name, ip) in
            named.into_iter().flat_map(|(name, ips)| ips.iter().map(move |ip| (name, ip)))
        {
            let owner = wire(name.as_str());
            let pushed = match *ip {
                IpAddr::V4(ip) => additional.push((owner, Class::IN, self.ttl(), A::new(ip))),
                IpAddr::V6(ip) => additional.push((owner, Class::IN, self.ttl(), Aaaa::new(ip))),
            };
            if pushed.is_err() {
                return;
            }
        }
    }

    /// Builds the NXDOMAIN or NODATA reply for `lookup`.
    fn negative_reply(&self, lookup: &Lookup, domain: &DnsName) -> Reply {
        let withheld =
            matches!(lookup, Lookup::Empty { .. } | Lookup::Missing { former: true, .. });
        let (zone, rcode, outcome) = match lookup {
            Lookup::Addresses { zone, .. }
            | Lookup::Pointers { zone, .. }
            | Lookup::Targets { zone, .. }
            | Lookup::Apex { zone }
            | Lookup::Masked { zone }
            | Lookup::Empty { zone } => (*zone, OptRcode::NOERROR, Outcome::NoData),
            Lookup::Missing { zone, .. } => (*zone, OptRcode::NXDOMAIN, Outcome::NxDomain),
            Lookup::External(_) | Lookup::Pending => {
                return self.empty(OptRcode::NXDOMAIN, Outcome::NxDomain);
            }
        };
        let message = self.negative(zone, rcode, domain);
        Reply::Answer { message, outcome, truncated: false, withheld }
    }

    /// Builds a negative answer with an SOA record, which sets its cache lifetime (RFC 2308 §2).
    fn negative(&self, zone: usize, rcode: OptRcode, domain: &DnsName) -> Vec<u8> {
        let mut authority = self.start(rcode).authority();
        authority.header_mut().set_aa(true);
        // If the SOA record does not fit, the answer is still valid but is not cached.
        let _ = authority.push(self.soa(zone, domain));
        self.finish(authority.additional(), rcode)
    }

    /// Starts an answer and reserves space for the OPT record.
    fn start(&self, rcode: OptRcode) -> AnswerBuilder<Target> {
        let target = StaticCompressor::new(Vec::with_capacity(512));
        let builder =
            MessageBuilder::from_target(target).expect("a Vec always has room for the header");
        let mut answer = builder
            .start_answer(self.query.message, rcode.rcode())
            .expect("a question is at most 259 bytes and no size limit is set yet");

        answer.header_mut().set_ra(self.forwards);
        answer.header_mut().set_cd(self.query.message.header().cd());
        let reserved = if self.query.edns.is_some() { OPT_LEN } else { 0 };
        // Add 1, because the builder's size limit is exclusive.
        answer.set_push_limit(self.limit - reserved + 1);
        answer
    }

    fn finish(&self, mut additional: AdditionalBuilder<Target>, rcode: OptRcode) -> Vec<u8> {
        if let Some(edns) = self.query.edns {
            additional.clear_push_limit();
            additional
                .opt(|opt| {
                    opt.set_udp_payload_size(UDP_PAYLOAD);
                    opt.set_dnssec_ok(edns.dnssec_ok);
                    opt.set_rcode(rcode);
                    Ok(())
                })
                .expect("the OPT record fits once the size limit is cleared");
        }
        additional.finish().into_target()
    }

    fn push_address(
        &self,
        answer: &mut AnswerBuilder<Target>,
        ip: IpAddr,
    ) -> Result<(), PushError> {
        match ip {
            IpAddr::V4(ip) => self.push(answer, A::new(ip)),
            IpAddr::V6(ip) => self.push(answer, Aaaa::new(ip)),
        }
    }

    fn push(
        &self,
        answer: &mut AnswerBuilder<Target>,
        data: impl ComposeRecordData,
    ) -> Result<(), PushError> {
        answer.push((self.query.question.qname(), Class::IN, self.ttl(), data))
    }

    /// Returns an SOA record owned by the rightmost `labels` labels of the queried name.
    fn soa(&self, labels: usize, domain: &DnsName) -> impl ComposeRecord {
        let ttl = self.ttl();
        let mname = wire(domain.as_str());
        let rname = wire("nobody.invalid");
        let soa = Soa::new(mname, rname, Serial(1), ttl, ttl, ttl, ttl);
        (self.query.zone(labels), Class::IN, ttl, soa)
    }

    fn ttl(&self) -> Ttl {
        Ttl::from_secs(u32::try_from(self.ttl.as_secs()).unwrap_or(u32::MAX >> 1))
    }
}

fn srv(target: &view::Target) -> Srv<Name<Vec<u8>>> {
    Srv::new(0, target.weight, target.port, wire(target.name.as_str()))
}

fn wire(name: &str) -> Name<Vec<u8>> {
    Name::vec_from_str(name).expect("a validated name is a valid DNS name")
}

/// Size of an OPT record without options, in bytes.
const OPT_LEN: usize = 11;
/// UDP message size that every client accepts, in bytes (RFC 1035 §4.2.1).
const MIN_UDP_PAYLOAD: usize = 512;
