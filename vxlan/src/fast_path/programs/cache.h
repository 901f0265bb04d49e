// The flow cache, which observes how the slow path forwards a packet and repeats that for a while.
#pragma once

#include "packet.h"

// One in this many packets without an entry creates one. Most short flows therefore never pay for an
// insertion. It is prime, so that flows that take turns are all sampled.
#define SAMPLING 31
// An entry is used after the slow path has forwarded this many packets identically, without a pause.
#define THRESHOLD 16
// The number of hints. A hint lasts at least 2^HINT_SHIFT ns, which must exceed LIFETIME_NS.
#define HINTS 8192
#define HINT_SHIFT 27

// A cache entry. Its headers are immutable: a change replaces the whole entry.
struct entry {
	struct headers in, out;
	__u64 expires;
	__u32 largest; // largest size forwarded; larger packets may exceed the egress MTU
	__u32 packets; // packets forwarded identically by the slow path, up to THRESHOLD
};

// The packet that this CPU is currently passing through the slow path.
struct pending {
	struct __sk_buff *skb;
	struct packet packet;
	// For a SYN, the key of the precedent that it sets, or one with the protocol 0.
	struct flow precedent;
	// Packets without an entry since the last sample. SYNs count separately, because a steady series of
	// equal connections could otherwise always have another packet sampled.
	__u32 unsampled, unsampled_syns;
};

// For each hash of a port pair, the period in which an entry with those ports was last learnt, or 0.
// Packets without a current hint skip the lookup in `flows`, which costs much more.
struct hints {
	__u16 period[HINTS];
};

MAP(flows, LRU_HASH, struct flow, struct entry, 4096, 0);
VARIABLE(hints, struct hints);
MAP(pending, PERCPU_ARRAY, __u32, struct pending, 1, 0);

// Reads the egress headers for a packet with the headers `in` from its entry. Returns false if the packet
// must take the slow path.
INLINE bool look_up(const struct entry *entry, const struct headers *in, __u32 size, struct headers *out)
{
	// An LRU map reuses evicted entries immediately, so copy first and then check the entry's flow.
	*out = entry->out;
	BARRIER();
	return SAME(entry->in, *in) && entry->packets >= THRESHOLD && size <= entry->largest &&
	       bpf_ktime_get_coarse_ns() < entry->expires;
}

// Records that the slow path has turned the headers `in` into `out`.
INLINE void remember(const struct headers *in, const struct headers *out, __u32 size, __u64 now)
{
	struct entry *entry = bpf_map_lookup_elem(&flows, &in->flow);
	if (entry && SAME(entry->in, *in) && SAME(entry->out, *out) && now < entry->expires + LIFETIME_NS) {
		if (now >= entry->expires || size > entry->largest)
			entry->largest = size;
		if (now >= entry->expires)
			entry->expires = now + LIFETIME_NS;
		if (entry->packets < THRESHOLD)
			entry->packets++;
	} else {
		struct entry first = { *in, *out, now + LIFETIME_NS, size, 1 };
		bpf_map_update_elem(&flows, &in->flow, &first, BPF_ANY);
	}
}

// Deletes the entries of both directions. Conntrack must see the connection close, and a new
// connection with the same ports may get another backend.
INLINE void forget(const struct flow *in, const struct flow *out)
{
	struct flow back;
	reverse(&back, out);
	bpf_map_delete_elem(&flows, in);
	bpf_map_delete_elem(&flows, &back);
}

// Returns the hint that both directions of a flow share.
INLINE __u16 *hint_of(const struct flow *flow)
{
	struct hints *all = value_of(&hints);
	__u32 hash = bpf_ntohs(flow->port[SOURCE] ^ flow->port[DESTINATION]);
	return all ? &all->period[index_of(hash ^ hash >> 13, HINTS)] : NULL;
}

// Returns the number of the period that contains `now`. It is never 0.
INLINE __u16 period_of(__u64 now)
{
	return now >> HINT_SHIFT | 0x8000;
}

INLINE void set_hint(const struct flow *flow, __u64 now)
{
	__u16 *hint = hint_of(flow);
	if (hint)
		*hint = period_of(now);
}

// Returns false if neither direction of the flow has a valid entry.
INLINE bool has_hint(const struct flow *flow)
{
	__u16 *hint = hint_of(flow);
	__u16 period = hint ? *hint : 0;
	return period && ((period_of(bpf_ktime_get_coarse_ns()) - period) & 0x7fff) <= 1;
}

INLINE bool is_sampled(__u32 *unsampled)
{
	if (++*unsampled < SAMPLING)
		return false;
	*unsampled = 0;
	return true;
}

// Reads a packet's egress headers from the cache. If it has none, returns false and records the packet
// for the egress hook, if that has work to do.
INLINE bool is_cached(struct __sk_buff *skb, struct pending *slow, const struct packet *packet, struct headers *out)
{
	const struct headers *in = &packet->headers;
	bool is_hinted = has_hint(&in->flow);
	if (begins_or_ends(packet)) {
		if (!is_hinted && !slow->precedent.protocol)
			return false;
	} else {
		struct entry *entry = is_hinted ? bpf_map_lookup_elem(&flows, &in->flow) : NULL;
		if (entry ? look_up(entry, in, packet->size, out) : !is_sampled(&slow->unsampled))
			return entry;
	}
	slow->skb = skb;
	slow->packet = *packet;
	return false;
}
