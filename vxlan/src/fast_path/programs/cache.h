// The flow cache, which observes how the slow path forwards a packet and repeats that for a while.
//
// Conntrack sees the whole handshake and close of a TCP connection. An entry is therefore only a copy, and
// may disappear at any time.
#pragma once

#include "packet.h"

// One in this many datagrams without an entry creates one. Most short flows therefore never pay for an
// insertion. It is prime, so that flows that take turns are all sampled.
#define SAMPLING 31
// An entry is used after the slow path has forwarded this many packets identically. UDP must not pause in
// between. A TCP entry is also used once the entry for the opposite direction mirrors it.
#define THRESHOLD 16
// The lifetime of a TCP entry. The packet that renews it also restarts conntrack's timeout.
#define TCP_LIFETIME_NS 30000000000
// The time after which a datagram has left the queue of its port.
#define QUEUE_NS 1000000
// The number of entries. A network may add half as many in each period of 2^BUDGET_SHIFT ns, and one more
// for each that it deletes.
#define FLOWS 32768
#define BUDGET_SHIFT 32
// The `tc_index` of a packet that must not leave the slow path. The programs of 0.3.0 set odd values.
#define ONLY_FOR_CONNTRACK 0x7766

// One direction of a flow. Its headers are immutable: a change replaces the whole entry.
struct entry {
	struct headers in, out;
	__u64 expires;
	__u64 queued; // UDP: when a packet last took the egress link's queue, or 0 after a pause
	__u32 epoch;
	__u32 largest; // larger packets may exceed the egress MTU
	__u32 next;    // TCP: this side's next sequence number
	__u32 fin_end; // TCP: the number that acknowledges the other side's FIN
	__u8 packets;  // forwarded identically by the slow path, up to THRESHOLD
	__u8 has_fin, owes_ack;
};

// The packet that this CPU is currently passing through the slow path.
struct pending {
	struct __sk_buff *skb;
	struct packet packet;
	__u32 epoch;     // before the slow path decided
	__u32 unsampled; // datagrams without an entry since the last sample
};

struct budget {
	__u32 period;
	__s32 used;
};

MAP(flows, LRU_HASH, struct flow, struct entry, FLOWS, 0);
MAP(budgets, ARRAY, __u32, struct budget, NETWORKS, 0);
MAP(pending, PERCPU_ARRAY, __u32, struct pending, 1, 0);

// Reads a packet's egress headers from its entry. Returns false if the packet must take the slow path.
INLINE bool look_up(const struct entry *entry, const struct network *network, const struct packet *packet,
		    struct headers *out)
{
	// An LRU map reuses evicted entries immediately, so copy first and then check the entry's flow.
	*out = entry->out;
	BARRIER();
	return !begins_or_ends(packet) && SAME(entry->in, packet->headers) && entry->epoch == network->epoch &&
	       entry->packets >= THRESHOLD && !entry->owes_ack && packet->size <= entry->largest &&
	       bpf_ktime_get_coarse_ns() < entry->expires;
}

INLINE void advance(struct entry *entry, const struct packet *packet)
{
	if ((__s32)(packet->end - entry->next) > 0)
		entry->next = packet->end;
}

// Returns whether an earlier datagram may still be in the egress link's queue. This one must then follow it.
INLINE bool may_overtake(struct entry *entry)
{
	if (!entry->queued)
		return false;
	__u64 now = bpf_ktime_get_ns(), queued = now < entry->queued + QUEUE_NS ? now : 0;
	entry->queued = queued;
	return queued;
}

// Charges `entries` to a network's budget. Returns false if that is used up. CPUs may race, so it is inexact.
INLINE bool charge(__u32 network, int entries)
{
	struct budget *budget = element_of(&budgets, network);
	__u32 period = bpf_ktime_get_coarse_ns() >> BUDGET_SHIFT;
	if (!budget)
		return false;
	if (budget->period != period)
		*budget = (struct budget){ period, 0 };
	if (budget->used + entries > FLOWS / 2)
		return false;
	budget->used += entries;
	return true;
}

// Deletes the entries of both directions.
INLINE void forget(const struct flow *in, const struct flow *out)
{
	struct flow back;
	reverse(&back, out);
	bpf_map_delete_elem(&flows, in);
	bpf_map_delete_elem(&flows, &back);
	charge(in->network, -2);
}

// Conntrack keeps a connection established if it cannot match a RST's sequence number, and would send the
// next connection with these ports to the same backend. It skips that check after a FIN. So this queues a
// copy of the RST, and turns the original into a FIN that only conntrack sees.
INLINE void precede_with_fin(struct __sk_buff *skb, bool is_v6)
{
	__u32 tcp = ETH_HLEN + ip_header_size(is_v6);
	__be16 before, after;
	if (bpf_skb_load_bytes(skb, tcp + 12, &before, sizeof(before)) ||
	    bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS))
		return;
	skb->tc_index = ONLY_FOR_CONNTRACK;
	after = (before & bpf_htons(0xff00)) | bpf_htons(FIN | ACK);
	bpf_l4_csum_replace(skb, tcp + offsetof(struct tcphdr, check), before, after, sizeof(after));
	bpf_skb_store_bytes(skb, tcp + 12, &after, sizeof(after), 0);
}

// Prepares for a packet that takes the slow path. `entry` is that of its flow, if there is one.
INLINE void miss(struct __sk_buff *skb, const struct network *network, struct pending *slow,
		 const struct packet *packet, struct entry *entry)
{
	const struct flow *flow = &packet->headers.flow;
	// The following datagrams must not overtake this one.
	if (entry && flow->protocol == IPPROTO_UDP)
		entry->epoch = 0;
	// A packet from the transit link comes here again, on the trunk.
	if (skb->ifindex == network->transit)
		return;
	if (opens(packet) || packet->flags & RST) {
		if (!entry)
			return;
		bool aborts = packet->flags & RST && packet->end == entry->next && SAME(entry->in, packet->headers);
		forget(flow, &entry->out.flow);
		if (aborts)
			precede_with_fin(skb, flow->is_v6);
		return;
	}
	if (!entry && flow->protocol == IPPROTO_UDP) {
		if (++slow->unsampled < SAMPLING)
			return;
		slow->unsampled = 0;
	}
	slow->skb = skb;
	slow->packet = *packet;
	slow->epoch = network->epoch;
}

// Updates the entry for the opposite direction of a TCP packet that leaves with the headers `out`.
// Returns whether the two directions mirror each other.
INLINE bool update_opposite(const struct packet *packet, const struct headers *out)
{
	const struct mac *from = &packet->headers.hop.from;
	struct flow back;
	reverse(&back, &out->flow);
	struct entry *opposite = bpf_map_lookup_elem(&flows, &back);
	if (!opposite)
		return false;
	// Conntrack must see the acknowledgement.
	if (packet->flags & FIN) {
		opposite->fin_end = packet->end;
		opposite->owes_ack = true;
	}
	// The client has moved to another ingress host.
	if (is_router(&opposite->out.hop.to) && opposite->out.hop.to.words[2] != from->words[2])
		opposite->epoch = 0;
	reverse(&back, &opposite->out.flow);
	if (!SAME(back, packet->headers.flow))
		return false;
	opposite->packets = THRESHOLD;
	return true;
}

// Records that the slow path has given the pending packet the headers `out`.
INLINE void learn(const struct network *network, const struct pending *slow, const struct headers *out)
{
	const struct packet *packet = &slow->packet;
	const struct headers *in = &packet->headers;
	bool is_tcp = in->flow.protocol == IPPROTO_TCP;
	__u64 now = bpf_ktime_get_coarse_ns(), expires = now + (is_tcp ? TCP_LIFETIME_NS : LIFETIME_NS);
	__u32 size = is_tcp ? network->mtu : packet->size;
	// One packet is no proof of a translation. Conntrack leaves a corrupt one untranslated.
	bool is_mirrored = is_tcp && !(packet->flags & SYN) && update_opposite(packet, out);

	struct entry *entry = bpf_map_lookup_elem(&flows, &in->flow);
	if (entry && is_tcp && !(packet->flags & SYN)) {
		bool is_last = entry->owes_ack && packet->ack == entry->fin_end;
		if (!SAME(entry->out.flow, out->flow) || (is_last && entry->has_fin)) {
			forget(&in->flow, &entry->out.flow);
			return;
		}
		entry->owes_ack &= !is_last;
		entry->has_fin |= packet->flags & FIN;
		advance(entry, packet);
	}
	if (entry && !(packet->flags & SYN) && SAME(entry->in, *in) && SAME(entry->out, *out) &&
	    (is_tcp || now < entry->expires + LIFETIME_NS)) {
		if (now >= entry->expires || size > entry->largest)
			entry->largest = size;
		if (entry->packets < THRESHOLD)
			entry->packets = is_mirrored ? THRESHOLD : entry->packets + 1;
		if (!is_tcp)
			entry->queued = bpf_ktime_get_ns();
		if (now >= entry->expires)
			entry->expires = expires;
		entry->epoch = slow->epoch;
	} else if (entry || charge(in->flow.network, 1)) {
		struct entry first = { *in, *out, expires, .epoch = slow->epoch, .largest = size, .next = packet->end,
				       .packets = is_mirrored ? THRESHOLD : 1, .has_fin = packet->flags & FIN };
		bpf_map_update_elem(&flows, &in->flow, &first, BPF_ANY);
	}
}
