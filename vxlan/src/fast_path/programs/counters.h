// Counts the service traffic that bypasses nftables.
#pragma once

#include "packet.h"

MAP(frontends, HASH, struct frontend, struct traffic, 131072, BPF_F_NO_PREALLOC);

// Counts a packet for the frontend at the given `side` of its flow.
INLINE void count(struct __sk_buff *skb, const struct flow *flow, int side)
{
	struct frontend key = { {}, flow->port[side], flow->protocol, flow->is_v6, flow->network };
	__builtin_memcpy(key.ip, flow->ip[side], sizeof(key.ip));
	struct traffic *traffic = bpf_map_lookup_elem(&frontends, &key);
	key.port = 0;
	if (traffic || (traffic = bpf_map_lookup_elem(&frontends, &key))) {
		__sync_fetch_and_add(&traffic->packets[side], 1);
		__sync_fetch_and_add(&traffic->bytes[side], skb->len - ETH_HLEN);
	}
}
