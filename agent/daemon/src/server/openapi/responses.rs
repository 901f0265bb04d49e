//! The description of each API operation's successful response, for `docs/openapi.json`.
//!
//! Run `make openapi` after you change an entry.

/// Pairs of an operation and its description. A path parameter is written in capitals.
pub(super) const RESPONSES: &[(&str, &str)] = &[
    // Status and membership
    ("GET /v1/status", "This node's status, including its findings and encryption state"),
    (
        "GET /v1/findings",
        "The findings of all hosts, each with the nodes that report it, and the members whose \
         findings are unknown. Waits about 3 s for a host that does not respond.",
    ),
    ("GET /v1/findings/local", "This node's findings, at most 20 for each ID"),
    ("GET /v1/notes", "The notes of the cluster and of all hosts that respond"),
    ("GET /v1/notes/local", "This node's notes"),
    ("GET /v1/nodes", "All nodes, with the state of the VXLAN path to each"),
    ("DELETE /v1/nodes/NODE", "`null`, after removing the node permanently. Needs an issuer."),
    ("GET /v1/tokens", "The join tokens that are still valid"),
    ("POST /v1/tokens", "201 and the token, which is not shown again"),
    ("DELETE /v1/tokens/TOKEN", "`null`, after revoking the token with this ID"),
    ("GET /v1/issuers", "The nodes that can admit and remove nodes"),
    ("POST /v1/issuers", "`null`, after making the node an issuer"),
    ("POST /v1/issuers/dismiss", "`null`, after revoking the issuer permanently"),
    ("GET /v1/authorities", "The trusted CAs, and the nodes that still need each old one"),
    (
        "POST /v1/authorities",
        "`null`, after replacing the cluster CA. Needs the CA key on this host.",
    ),
    ("GET /v1/members", "Every node that can connect, including absent and blocked nodes"),
    ("POST /v1/members", "`null`, after adding the node to the member list. Needs an issuer."),
    (
        "POST /v1/members/NODE/name",
        "`null`, after renaming the node. Needs that node or an issuer.",
    ),
    (
        "POST /v1/joins",
        "The answer to a join that `weft node add` carries over SSH. Needs the token's issuer.",
    ),
    ("POST /v1/blocks", "`null`, after blocking the node on this host"),
    ("DELETE /v1/blocks/NODE", "`null`, after unblocking the node"),
    ("POST /v1/peers", "`null`, once the agent at that address is connected"),
    (
        "POST /v1/peer-names",
        "The address at which a member is connected, after storing the name on this host",
    ),
    // Networks and policies
    (
        "GET /v1/networks",
        "All cluster networks and this host's local networks, with their endpoints",
    ),
    ("POST /v1/networks", "201 and the network"),
    (
        "GET /v1/docker/wait",
        "`null`, once this host's running Docker has `network` (default: all `--docker` \
         networks), or after 10 s. With `?strict=true`, the first sync with the peers gets a \
         further 23 s, and a timeout fails with 503.",
    ),
    (
        "GET /v1/docker/project",
        "This host's containers of a Compose project, with Docker's networks, volumes and taken \
         ports",
    ),
    ("POST /v1/docker/networks", "201 and the network, once it exists in this host's Docker"),
    ("GET /v1/networks/NETWORK", "The network"),
    ("PATCH /v1/networks/NETWORK", "The network, with its new `settings`"),
    (
        "POST /v1/networks/NETWORK/settings",
        "The network, with these entries added to its `settings`",
    ),
    (
        "POST /v1/networks/NETWORK/docker",
        "The network, once it is added to Docker. Its `labels` show the mode.",
    ),
    ("DELETE /v1/networks/NETWORK/docker", "The network, after undoing that"),
    (
        "POST /v1/networks/NETWORK/metrics",
        "`null`, after letting the network's containers read the metrics",
    ),
    ("DELETE /v1/networks/NETWORK/metrics", "`null`, after undoing that"),
    (
        "POST /v1/networks/NETWORK/encryption",
        "The hosts that have not switched within 30 s, after testing the tunnels and encrypting \
         the network",
    ),
    (
        "POST /v1/networks/NETWORK/clear-text",
        "Nothing. Records that a plain network may send clear text between public addresses.",
    ),
    ("GET /v1/encryption/default", "Whether a new network is encrypted by default: `on` or `off`"),
    (
        "GET /v1/encryption/test",
        "The reasons why the selected hosts cannot exchange encrypted traffic. Takes up to about \
         35 s.",
    ),
    (
        "GET /v1/encryption/probes",
        "The results of this host's last tunnel probes. Starts new ones.",
    ),
    (
        "DELETE /v1/networks/NETWORK/conflicts",
        "`null`, once the network's `change-lost` findings are dismissed",
    ),
    ("DELETE /v1/networks/NETWORK", "`null`"),
    (
        "GET /v1/policies",
        "All policies, with the endpoints that each matches (`sources`, `destinations`) and the \
         packets that it has denied on this host",
    ),
    ("POST /v1/networks/NETWORK/policies", "201 and the policy's name, which ends in `owner`"),
    ("DELETE /v1/networks/NETWORK/policies/POLICY", "`null`"),
    (
        "POST /v1/policies/batch",
        "The number of leading changes to policies or services that were made. Send the rest \
         again, or after 0, send one singly for its error. New policies are judged by the result \
         of the whole list, and the request fails if the first is refused.",
    ),
    (
        "POST /v1/dry-run",
        "The first change to a network, service or policy that the agent would refuse, or else \
         the resulting networks, policies, closed ports, containers closed to their host, and \
         broken flows. Nothing is changed.",
    ),
    ("GET /v1/flows", "The flows of all hosts, and the hosts whose flows are missing"),
    ("GET /v1/flows/local", "The flows that this host has recorded"),
    (
        "GET /v1/flows/servers",
        "The images, listening ports and open connections of this host's containers in `network`",
    ),
    (
        "GET /v1/flows/starts",
        "The services in `network` that this host has seen start, and those with stopped \
         containers",
    ),
    ("GET /v1/networks/NETWORK/audits", "The revision of each audit and learning policy"),
    (
        "DELETE /v1/networks/NETWORK/audits/POLICY",
        "`null`, after marking a removed policy as ended by a file, so that removing it again \
         succeeds",
    ),
    (
        "GET /v1/networks/NETWORK/suggestion",
        "The policies that allow the observed flows and deny all others",
    ),
    ("GET /v1/exposures", "The endpoints that connect this host itself to networks"),
    ("POST /v1/exposures", "The host's new or existing endpoint on the network"),
    ("DELETE /v1/exposures/NETWORK", "`null`, even if the host was not on the network"),
    // Endpoints
    ("GET /v1/endpoints", "The endpoints of all hosts, or only of this host"),
    ("POST /v1/endpoints", "201 and the endpoint, with its gateways, DNS servers and MTU"),
    ("GET /v1/endpoints/ENDPOINT", "The local endpoint with this full ID"),
    (
        "DELETE /v1/endpoints/ENDPOINT",
        "`null`, after detaching the endpoint with this name or ID, or dismissing its crash",
    ),
    ("POST /v1/endpoints/ENDPOINT/exit", "`null`, after recording the endpoint's unrequested exit"),
    (
        "GET /v1/endpoints/ENDPOINT/ports",
        "The host ports that forward to the local endpoint with this name or ID prefix",
    ),
    ("GET /v1/traffic", "Byte and packet counters of local containers, except on macvlan networks"),
    (
        "GET /v1/resolve",
        "The addresses that DNS returns for the name, or else those that it will return once the \
         kernel forwards to them",
    ),
    // Services and draining
    ("GET /v1/services", "All declared and implied services, with their backends"),
    ("POST /v1/services", "201 and the service"),
    ("GET /v1/services/SERVICE", "The service, with each backend's connections through this host"),
    ("PATCH /v1/services/SERVICE", "The updated service"),
    ("DELETE /v1/services/SERVICE", "`null`"),
    (
        "POST /v1/services/SERVICE/publications",
        "The service, which is declared if necessary. `count` publishes that many consecutive \
         ports. A later update that omits `allow_from` keeps the ranges; unpublish the port to \
         remove them.",
    ),
    ("DELETE /v1/services/SERVICE/publications", "The updated service"),
    (
        "GET /v1/drain",
        "The draining endpoints, with their clients and the nodes that have not acknowledged",
    ),
    ("POST /v1/drain", "The drain status of the target's endpoints"),
    (
        "POST /v1/drain/undo",
        "The IDs of the target's endpoints. `GET /v1/drain` lists those that another drain still \
         covers.",
    ),
    (
        "POST /v1/drain/stopping",
        "The IDs of the endpoints that exist, after draining them for that time",
    ),
    (
        "POST /v1/drain/stop",
        "`null`, after stopping the target's Docker containers and signalling its other processes",
    ),
    // Diagnostics
    ("GET /v1/check", "Diagnostic steps for this host, its peers and its containers"),
    ("GET /v1/ping", "Diagnostic steps for the path to a host or container"),
    ("GET /v1/trace", "Diagnostic steps for a connection"),
    ("GET /v1/look", "Diagnostic steps from inside a local endpoint"),
    (
        "GET /v1/underlay",
        "Diagnostic steps for the underlay path to the node with this ID, or for its connections \
         to a published port",
    ),
    ("GET /v1/why", "The records that have the name, and this host's DNS answer on each network"),
    (
        "GET /v1/events",
        "The events after the given number, oldest first. Waits up to 60 s for a new one.",
    ),
    ("GET /v1/nodes/NODE/PATH", "Another node's response to `GET /v1/PATH`"),
    // Monitoring
    (
        "GET /v1/ready",
        "`{\"ready\": true}`, or status 503 if the host is not ready for connections",
    ),
    ("GET /v1/sd/prometheus", "Scrape targets for Prometheus HTTP service discovery"),
];
