// Translates TCP connections without conntrack, for clients that open many of them.
//
// A *precedent* is a flow cache entry that stands for all SYNs from one address to one destination that
// select the same backend slot. While it is valid, such a SYN is translated as the slow path translated
// the last one, and its connection is tracked here. The agent later hands the connections that are still
// open over to conntrack. See handover.rs, which shares the layouts.
#pragma once

#include "cache.h"
#include "counters.h"
#include "network.h"

#define CONNECTIONS 1024
#define ORIGINS 8192

struct connection {
	struct headers in, out; // of the first SYN
	__u32 id;               // changes whenever the slot is reused
	__u32 writers;
	// Each flag has its own byte, because two CPUs may set them at once.
	__u8 is_valid, is_answered, is_refused, is_closed, has_fin[2], is_fin_acked[2];
	__u32 fin_end[2]; // the number that acknowledges the client's FIN, and the server's
};
struct connections {
	struct connection slot[CONNECTIONS];
};
// For each slot, the id of the last connection that conntrack has taken over. Only the agent writes it.
struct handed_over {
	__u32 id[CONNECTIONS];
};

// Two connections can become identical after translation, for example a direct one and one through a VIP.
// Only conntrack can resolve that, and only if it sees both. The *origin* of a connection is a hash of its
// addresses and destination port before translation. These tables have it under the same hash after
// translation, or MIXED for several origins.
struct origins {
	__u16 of[ORIGINS];
};
enum { NO_ORIGIN = 0, MIXED = 2 };

// Lets the agent skip its work while nothing happens.
struct activity {
	__u32 opened, slow_opened;
};

VARIABLE(connections, struct connections);
VARIABLE(handed_over, struct handed_over);
VARIABLE(activity, struct activity);
// The origins of the slow path's recent connections, in two generations, and of all that conntrack had
// when the agent last read it.
MAP(recent_origins, ARRAY, __u32, struct origins, 2, 0);
VARIABLE(known_origins, struct origins);

INLINE __u32 route_hash(const struct flow *flow)
{
	return mix(mix(mix(0, fold(flow->ip[SOURCE])), fold(flow->ip[DESTINATION])), flow->port[DESTINATION]);
}

INLINE __u16 origin_of(const struct flow *in)
{
	return route_hash(in) >> 16 | 1;
}

// Returns whether no connection of the slow path may become identical to one that turns `in` into `out`.
INLINE bool is_only_origin(const struct flow *in, const struct flow *out)
{
	__u32 first = 0, second = 1;
	struct origins *known = value_of(&known_origins), *one = bpf_map_lookup_elem(&recent_origins, &first),
		       *other = bpf_map_lookup_elem(&recent_origins, &second);
	if (!known || !one || !other)
		return false;
	__u64 at = index_of(route_hash(out), ORIGINS);
	__u32 origin = origin_of(in), a = known->of[at], b = one->of[at], c = other->of[at];
	// Each product is zero if the entry is NO_ORIGIN or `origin`.
	return !(a * (a ^ origin) | b * (b ^ origin) | c * (c ^ origin));
}

// Returns the slot of the connection whose client is at `side`. Translation keeps the client's port and the
// last byte of its address, so the slot is the same before and after.
INLINE __u64 slot_of(const struct flow *flow, int side)
{
	__be32 last = flow->ip[side][3] | (flow->ip[side][0] & (flow->is_v6 - 1));
	return index_of(mix(0, (last & 0xff000000) | flow->port[side]), CONNECTIONS);
}

// Returns the connection in slot `at`, unless it is empty or conntrack has taken it over.
INLINE struct connection *connection_in(__u64 at)
{
	struct connections *all = value_of(&connections);
	struct handed_over *gone = value_of(&handed_over);
	if (!all || !gone)
		return NULL;
	struct connection *connection = &all->slot[at];
	return connection->is_valid && connection->id != gone->id[at] ? connection : NULL;
}

#define ROTATE(word, bits) ((word) << (bits) | (word) >> (32 - (bits)))
#define JHASH_MIX(a, b, c, bits) (a = (a - c) ^ ROTATE(c, bits), c += b)
#define JHASH_FINISH(a, b, bits) (a = (a ^ b) - ROTATE(b, bits))

// Returns the result of the nftables expression `jhash ip saddr . th sport mod slots seed seed`.
INLINE __u32 backend_slot(const struct flow *flow, __u64 slots, __u32 seed)
{
	const __be32 *ip = flow->ip[SOURCE];
	__u32 start = 0xdeadbeef + seed + 8 + 12 * flow->is_v6, a = start + ip[0], b = start, c = start;
	if (flow->is_v6) {
		b += ip[1], c += ip[2];
		JHASH_MIX(a, b, c, 4), JHASH_MIX(b, c, a, 6), JHASH_MIX(c, a, b, 8);
		JHASH_MIX(a, b, c, 16), JHASH_MIX(b, c, a, 19), JHASH_MIX(c, a, b, 4);
		a += ip[3];
	}
	b += flow->port[SOURCE];
	JHASH_FINISH(c, b, 14), JHASH_FINISH(a, c, 11), JHASH_FINISH(b, a, 25), JHASH_FINISH(c, b, 16);
	JHASH_FINISH(a, c, 4), JHASH_FINISH(b, a, 14), JHASH_FINISH(c, b, 24);
	return c * slots >> 32;
}

// Stores a new connection. Returns false if its slot is in use.
INLINE bool store(const struct network *network, const struct headers *in, const struct headers *out)
{
	struct connections *all = value_of(&connections);
	struct handed_over *gone = value_of(&handed_over);
	struct activity *counts = value_of(&activity);
	if (!all || !gone || !counts)
		return false;
	__u64 at = slot_of(&in->flow, SOURCE);
	struct connection *slot = &all->slot[at];
	bool is_stored = false;
	// Older kernels have no atomic exchange. Two CPUs that meet here may both give up.
	__sync_fetch_and_add(&slot->writers, 1);
	BARRIER();
	if (slot->writers == 1 && (!slot->is_valid || slot->is_closed || slot->id == gone->id[at])) {
		slot->is_valid = false;
		BARRIER();
		slot->in = *in;
		slot->out = *out;
		slot->id++;
		slot->is_answered = slot->is_refused = slot->is_closed = false;
		slot->has_fin[0] = slot->has_fin[1] = slot->is_fin_acked[0] = slot->is_fin_acked[1] = false;
		BARRIER();
		slot->is_valid = true;
		// The agent clears `may_open` and then reads `opened`, so one of the two sees the other's write.
		__sync_fetch_and_add(&counts->opened, 1);
		BARRIER();
		slot->is_valid = is_stored = network->may_open;
	}
	__sync_fetch_and_add(&slot->writers, -1);
	return is_stored;
}

// Opens a connection by its precedent, and sets the SYN's egress headers. Otherwise returns false, and sets
// the pending precedent if the slow path's decision should become one.
INLINE bool open(const struct network *network, struct pending *slow, const struct packet *packet, struct headers *out)
{
	const struct headers *in = &packet->headers;
	if (!network->may_open || in->flow.link == network->trunk || packet->flags & (FIN | RST) || is_traced(packet))
		return false;
	struct headers key = *in;
	key.flow.protocol |= network->epoch << 8;
	key.flow.port[SOURCE] = 0;
	struct pool *pool = frontend_in(&pools, &in->flow, DESTINATION);
	if (pool) {
		if (!pool->slots)
			return false;
		key.flow.port[SOURCE] = backend_slot(&in->flow, pool->slots, network->seed);
	}
	struct entry *entry = bpf_map_lookup_elem(&flows, &key.flow);
	if (!entry || !look_up(entry, &key, packet->size, out)) {
		if (entry || is_sampled(&slow->unsampled_syns))
			slow->precedent = key.flow;
		return false;
	}
	out->flow.port[SOURCE] = in->flow.port[SOURCE];
	if (out->flow.link == network->uplink && !network->may_open_egress)
		return false;
	if (!is_only_origin(&in->flow, &out->flow) || !store(network, in, out))
		return false;
	if (pool)
		__sync_fetch_and_add(&pool->connections, 1);
	return true;
}

// Returns whether the slow path's treatment of a SYN can be repeated for other connections. That excludes
// a changed source port, SNAT to the gateway and ingress through another host, which need conntrack.
INLINE bool is_repeatable(const struct network *network, const struct headers *in, const struct headers *out)
{
	const struct flow *from = &in->flow, *to = &out->flow;
	if (out->hop.ttl + 1 != in->hop.ttl || from->port[SOURCE] != to->port[SOURCE] ||
	    slot_of(from, SOURCE) != slot_of(to, SOURCE))
		return false;
	bool keeps_destination = SAME(from->ip[DESTINATION], to->ip[DESTINATION]) &&
				 from->port[DESTINATION] == to->port[DESTINATION];
	if (to->link == network->uplink)
		return keeps_destination;
	return SAME(from->ip[SOURCE], to->ip[SOURCE]) && same_mac(&out->hop.from, &network->gateway) &&
	       (keeps_destination || frontend_in(&pools, from, DESTINATION));
}

// Records a SYN that leaves the slow path with the headers `out`. Returns false if it must be dropped,
// because it would end a connection that conntrack does not know. The client's next SYN after the handover
// gets another port.
INLINE bool admit(const struct network *network, const struct flow *out, __u16 origin)
{
	__u32 generation = network->generation;
	struct origins *recent = bpf_map_lookup_elem(&recent_origins, &generation);
	struct activity *counts = value_of(&activity);
	if (!recent || !counts)
		return true;
	__u16 *known = &recent->of[index_of(route_hash(out), ORIGINS)];
	if (*known != origin)
		*known = *known == NO_ORIGIN ? origin : MIXED;
	__sync_fetch_and_add(&counts->slow_opened, 1);

	struct connection *connection = connection_in(slot_of(out, SOURCE));
	if (!connection || !SAME(connection->out.flow, *out))
		return true;
	if (!connection->is_closed)
		return false;
	connection->is_valid = false;
	return true;
}

// Records the FIN of a packet from `side`, and its acknowledgement of the other side's. Until both are
// acknowledged, either side may retransmit data.
INLINE void follow_close(struct connection *connection, const struct packet *packet, int side)
{
	if (packet->flags & FIN) {
		connection->fin_end[side] = packet->end + 1;
		connection->has_fin[side] = true;
	}
	if (connection->has_fin[!side] && packet->ack == connection->fin_end[!side] && packet->flags & ACK)
		connection->is_fin_acked[!side] = true;
}

enum tracking { UNTRACKED, TRACKED, DROPPED };

// Sets the egress headers of a packet of a known connection, and follows the connection's state.
INLINE enum tracking track(const struct network *network, const struct packet *packet, struct headers *out)
{
	const struct headers *in = &packet->headers;
	// A closed connection's slot may be reused at any time, so copy first and then check its id.
	__u32 id;
	struct connection *connection = connection_in(slot_of(&in->flow, SOURCE));
	if (connection && (id = connection->id, SAME(connection->in.flow, in->flow))) {
		if (in->flow.link != network->uplink && !same_mac(&in->hop.from, &connection->in.hop.from))
			return UNTRACKED;
		*out = connection->out;
		if (opens(packet) && (connection->is_closed || (connection->has_fin[0] && connection->has_fin[1]))) {
			connection->is_valid = false;
			return UNTRACKED;
		}
		follow_close(connection, packet, 0);
	} else {
		connection = connection_in(slot_of(&in->flow, DESTINATION));
		if (!connection)
			return UNTRACKED;
		id = connection->id;
		reverse(&out->flow, &in->flow);
		if (!SAME(connection->out.flow, out->flow))
			return UNTRACKED;
		if (in->flow.link != network->uplink && !same_mac(&in->hop.from, &connection->out.hop.to))
			return UNTRACKED;
		if (opens(packet)) {
			connection->is_valid = !connection->is_closed;
			return UNTRACKED;
		}
		reverse(&out->flow, &connection->in.flow);
		out->hop.to = connection->in.hop.from;
		out->hop.from = out->flow.link == network->uplink ? connection->in.hop.to : network->gateway;
		if (!connection->is_answered && in->flow.protocol == IPPROTO_TCP && packet->flags) {
			// As in the slow path, a backend's first refusal is dropped, so that the client retries.
			bool is_translated = !SAME(out->flow.ip[SOURCE], in->flow.ip[SOURCE]);
			if (packet->flags & RST && is_translated && !connection->is_refused) {
				connection->is_refused = true;
				return DROPPED;
			}
			connection->is_answered = true;
		}
		follow_close(connection, packet, 1);
	}
	BARRIER();
	if (connection->id != id || !connection->is_valid || in->hop.ttl <= 1)
		return DROPPED;
	out->hop.ttl = in->hop.ttl - 1;
	if (packet->flags & RST || connection->is_fin_acked[0] & connection->is_fin_acked[1])
		connection->is_closed = true;
	return TRACKED;
}

// Lowers the MSS option of a SYN to the network's MTU, as the gateway does at the uplink. Senders put that
// option first.
INLINE long clamp(struct __sk_buff *skb, const struct network *network, const struct flow *flow)
{
	__u32 tcp = ETH_HLEN + ip_header_size(flow->is_v6);
	__be16 option[2], largest = network->mtu - ip_header_size(flow->is_v6) - sizeof(struct tcphdr);
	__u8 offset;
	if (bpf_skb_load_bytes(skb, tcp + 12, &offset, 1) || offset >> 4 <= sizeof(struct tcphdr) / 4 ||
	    bpf_skb_load_bytes(skb, tcp + sizeof(struct tcphdr), option, sizeof(option)) ||
	    option[0] != bpf_htons(0x0204) || bpf_ntohs(option[1]) <= largest)
		return 0;
	largest = bpf_htons(largest);
	return bpf_l4_csum_replace(skb, tcp + offsetof(struct tcphdr, check), option[1], largest, sizeof(largest)) ||
	       bpf_skb_store_bytes(skb, tcp + sizeof(struct tcphdr) + 2, &largest, sizeof(largest), 0);
}
