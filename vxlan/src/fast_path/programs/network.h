// The settings and endpoints of a network, and the test for TCP that needs no bridge.
#pragma once

#include "packet.h"

// Keep the layout in sync with settings.rs. A missing link has the index 0.
struct network {
	__u32 trunk; // the VXLAN or TAP device
	__u32 uplink;
	__u32 transit, host_transit; // the ends of the veth pair that carries tunnel packets
	__u32 vni;
	__be32 vtep;
	__u32 mtu;
	__u32 seed;  // of the hash that selects a backend
	__u32 epoch; // changes whenever the slow path may treat new connections differently
	__be16 vxlan_port;
	struct mac gateway;
	__u8 has_policies;
	__u8 has_services;
	__u8 may_bridge; // whether `endpoints` and `backends` may be used
	__u8 may_open;
	__u8 may_open_egress;
	__u8 may_enter;  // whether packets may skip the transmit path of a port
	__u8 generation; // the half of `recent_origins` to write to
	__u8 padding;
};

// Keep the layouts of these two values in sync with endpoints.rs.
struct endpoint {
	__u32 link;  // the endpoint's port, or the trunk
	__be32 vtep; // its host, or 0 if that is this host or cannot be reached by VXLAN over IPv4
	struct mac mac;
	__u16 is_v6;
};
// The TCP ports of an address that are the target of a service. If the first is 0, all are.
struct backend {
	__be16 ports[8];
};

VARIABLE(settings, struct network);
MAP(endpoints, HASH, __be32[4], struct endpoint, 16384, BPF_F_NO_PREALLOC);
MAP(backends, HASH, __be32[4], struct backend, 16384, BPF_F_NO_PREALLOC);

INLINE struct endpoint *endpoint_at(const struct flow *flow, int side)
{
	struct endpoint *endpoint = bpf_map_lookup_elem(&endpoints, flow->ip[side]);
	return endpoint && endpoint->is_v6 == flow->is_v6 ? endpoint : NULL;
}

INLINE bool is_backend(const struct flow *flow, int side)
{
	struct backend *backend = bpf_map_lookup_elem(&backends, flow->ip[side]);
	if (!backend)
		return false;
	// Branches would multiply the paths that the verifier follows. A match sets bit 31.
	__u32 matches = backend->ports[0] - 1;
#pragma unroll
	for (int i = 0; i < 8; i++) {
		__u32 difference = backend->ports[i] ^ flow->port[side];
		asm volatile("" : "+r"(difference));
		matches |= difference - 1;
	}
	return matches >> 31;
}

// Returns the destination of a TCP packet if the bridge would forward the packet to it unchanged,
// without consulting a policy.
INLINE struct endpoint *bridged_to(const struct network *network, const struct packet *packet)
{
	const struct flow *flow = &packet->headers.flow;
	const struct hop *hop = &packet->headers.hop;
	if (!network->may_bridge || flow->link == network->uplink || same_mac(&hop->to, &network->gateway) ||
	    packet->size > network->mtu || is_traced(packet))
		return NULL;
	// Anti-spoofing. The bridge's rules drop and report what fails here.
	struct endpoint *from = endpoint_at(flow, SOURCE);
	if (!from || from->link != flow->link)
		return NULL;
	if (flow->link == network->trunk) {
		// Another host's gateway sends the connections that it has translated.
		if (!same_mac(&hop->from, &from->mac) && !same_mac(&hop->from, &network->gateway))
			return NULL;
	} else if (!same_mac(&hop->from, &from->mac) || (network->has_services && is_backend(flow, DESTINATION))) {
		// A local client's connections to a backend pass the gateway, in both directions.
		return NULL;
	}
	struct endpoint *to = endpoint_at(flow, DESTINATION);
	if (!to || to->link == flow->link || !same_mac(&hop->to, &to->mac))
		return NULL;
	if (to->link != network->trunk &&
	    ((network->has_policies && opens(packet)) || (network->has_services && is_backend(flow, SOURCE))))
		return NULL;
	return to;
}
