//! The results that the operator expects of a connection, and the exceptions to that.

use serde::Serialize;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Expectation {
    /// One of these servers responds.
    Reaches(Vec<String>),
    /// Nothing responds, or else weft has this fault.
    Fails(Fault),
    Either(Exception),
}

/// A way in which weft can depart from the intent. It is the kind of a violation.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    /// An allow admits a project that got its bare name later.
    AllowCaptured,
    /// A published port serves a project that got its bare name later.
    PortCaptured,
    DenyWithinAllow,
    MistypedDeny,
    /// A new egress deny misses a container whose default route is on another network.
    EgressBypassed,
    ForwarderBypass,
    ExposedHostBypass,
    /// A container without any egress resolves an outside name that it has not used before.
    LookupLeak,
    DeletedAllowOpen,
    DeletedPortOpen,
    LabelPortMoved,
    LabelPortLost,
    /// A host cannot reach its container, although no deny applies to all sources.
    HostCutOff,
    /// Any other connection succeeds against the intent.
    Leak,
    /// Any other connection fails against the intent.
    Outage,
}

/// A situation in which weft does not promise the result that the operator may expect.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Exception {
    /// An allow or a service stayed bare, and now matches several projects. Its name had no
    /// container yet, or it is a service outside projects.
    UnboundName,
    /// A connection is denied on one network, but two containers, or a container and an exposed
    /// host, also share another.
    OtherNetwork,
    /// After an egress deny was accepted, a container came to have its default route on a network
    /// that does not deny the connection.
    LaterDefaultRoute,
    /// A container whose egress is denied may connect to a forwarder, and so reaches its LAN.
    EgressThroughForwarder,
    /// A deny was deleted from the file, and stays until `--prune`.
    UnprunedDeny,
    /// A deny without `--from` closes the host out of all ports, whatever the allows.
    HostClosedOut,
    /// A container started with a label, although its service was already declared.
    LabelOfDeclaredService,
}
