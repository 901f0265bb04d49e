// The settings and endpoints of a network, and the test for TCP that needs no bridge.
#pragma once

#include "packet.h"

// All networks of a host share the programs and their maps. A tc filter's class is its network's number.
MAP(settings, ARRAY, __u32, struct network, NETWORKS, 0);
MAP(endpoints, HASH, struct address, struct endpoint, 65536, BPF_F_NO_PREALLOC);
MAP(backends, HASH, struct address, struct backend, 65536, BPF_F_NO_PREALLOC);

INLINE void *address_in(void *map, const struct flow *flow, int side)
{
	struct address key __attribute__((aligned(8))) = { .network = flow->network };
	copy_address(key.ip, flow->ip[side]);
	return bpf_map_lookup_elem(map, &key);
}

INLINE struct endpoint *endpoint_at(const struct flow *flow, int side)
{
	struct endpoint *endpoint = address_in(&endpoints, flow, side);
	return endpoint && endpoint->kind == flow->is_v6 ? endpoint : NULL;
}

// Returns the endpoint or ingress router at the given `side` of a frame on the trunk.
INLINE struct endpoint *remote_at(const struct headers *headers, int side)
{
	const struct mac *mac = side == SOURCE ? &headers->hop.from : &headers->hop.to;
	if (!is_router(mac))
		return endpoint_at(&headers->flow, side);
	// See `routers` in tables.rs. The cleared bit requests SNAT.
	struct address key = { { ~0, 0, mac->words[1] & ~bpf_htons(0x2000), mac->words[2] }, headers->flow.network };
	struct endpoint *router = bpf_map_lookup_elem(&endpoints, &key);
	return router && router->kind == ROUTER ? router : NULL;
}

INLINE bool is_backend(const struct flow *flow, int side)
{
	struct backend *backend = address_in(&backends, flow, side);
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
