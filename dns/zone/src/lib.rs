//! The pure core of weft's DNS server. It maps queries to answers without async code, I/O or a
//! clock.
//!
//! The agent builds a [`Directory`] from the cluster state. The server in `weft-dns` calls
//! [`answer()`] for each packet and acts on the resulting [`Reply`].

mod answer;
mod history;
mod negative;
mod special_names;
mod view;
mod directory;
mod engine;
mod network;
mod public_alias;
mod cutoff;
mod project;
mod former;
mod reverse;
mod key;
mod service;
mod top_level;

pub use answer::{
    Asker, Forward, Outcome, Reply, Transport, UDP_PAYLOAD, answer, denial, is_truncated, nxdomain,
    refused, servfail, truncated,
};
pub use cutoff::{AddressRank, Cutoff};
pub use directory::{Attachment, Client, Directory, LINKS_LABEL};
pub use engine::{EngineNetwork, EngineView};
pub use former::{Ended, FormerNames};
pub use history::NameHistory;
pub use negative::{is_denial, shorten_denial, soften_denial};
pub use network::SpanningServices;
pub use network::{Entry, NetworkNames};
pub use project::{
    Collision, Container, OwnedNames, ProjectHistory, ProjectList, ProjectNames, lasting_names,
    short_names,
};
pub use service::{Backend, BackendPort, NAMED_PORT_PREFIX, NamedPort, Service};
pub use special_names::why_never_asked;
pub use view::Scope;
