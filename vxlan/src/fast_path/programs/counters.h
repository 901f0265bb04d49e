// Counts the service traffic that bypasses nftables. Keep the layouts in sync with counters.rs.
#pragma once

#include "packet.h"

struct frontend {
	__be32 ip[4];
	__be16 port; // 0 for an all-ports frontend
	__u8 protocol;
	__u8 is_v6;
};
struct traffic {
	struct {
		__u64 packets, bytes;
	} as[2]; // SOURCE counts replies, DESTINATION counts requests
};
struct pool {
	__u64 connections;
	// The number of slots among which a hash of the client's address and port selects, or 0 if the
	// backend cannot be predicted.
	__u64 slots;
};

MAP(frontends, HASH, struct frontend, struct traffic, 32768, BPF_F_NO_PREALLOC);
MAP(pools, HASH, struct frontend, struct pool, 32768, BPF_F_NO_PREALLOC);

// Looks up the frontend at the given `side` of a flow, in one of the maps above.
INLINE void *frontend_in(void *map, const struct flow *flow, int side)
{
	struct frontend key = { .port = flow->port[side], .protocol = flow->protocol, .is_v6 = flow->is_v6 };
	__builtin_memcpy(key.ip, flow->ip[side], sizeof(key.ip));
	void *value = bpf_map_lookup_elem(map, &key);
	if (value)
		return value;
	key.port = 0;
	return bpf_map_lookup_elem(map, &key);
}

INLINE void count(struct __sk_buff *skb, const struct flow *flow, int side)
{
	struct traffic *traffic = frontend_in(&frontends, flow, side);
	if (traffic) {
		__sync_fetch_and_add(&traffic->as[side].packets, 1);
		__sync_fetch_and_add(&traffic->as[side].bytes, skb->len - ETH_HLEN);
	}
}
