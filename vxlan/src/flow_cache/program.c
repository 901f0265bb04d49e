// The flow cache's two tc programs. See mod.rs for the design. Run `make bpf` to rebuild program.o.

#include <stdbool.h>
#include <stddef.h>

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>
#include <linux/udp.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

// The SHA-256 digest of this file. A test uses it to detect an outdated program.o.
const char source_digest[] SEC("source") = SOURCE_DIGEST;

// How long a cache entry is valid before a packet must take the slow path again.
#define LIFETIME_NS 100000000
// One in this many packets without an entry creates one. Most short flows therefore never pay for an
// insertion. It is prime, so that flows that take turns are all sampled.
#define SAMPLING 31
// An entry is used after the slow path has forwarded this many packets identically, without a pause.
#define THRESHOLD 16
// The number of hints. A hint lasts at least 2^HINT_SHIFT ns, which must exceed LIFETIME_NS.
#define HINTS 8192
#define HINT_SHIFT 27
// The verdict that passes a packet on to other filters and the slow path.
#define PASS TC_ACT_UNSPEC

enum { SOURCE, DESTINATION };

// One direction of a connection on one link.
struct flow {
	__be32 ip[2][4]; // IPv4 uses only the first word
	__be16 port[2];
	__u32 link;
	__u32 protocol;
	__u32 is_v6;
} __attribute__((aligned(8)));

// The per-hop header fields that the slow path reads or rewrites.
struct hop {
	__u16 macs[ETH_ALEN];
	__u32 ttl;
} __attribute__((aligned(8)));

struct headers {
	struct flow flow;
	struct hop hop;
};

struct packet {
	struct headers headers;
	__u32 size; // IP packet size in bytes; for a GSO packet, the size of each segment
	bool begins_or_ends;
};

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
	__u32 unsampled; // packets without an entry since the last sample
};

// For each hash of a port pair, the period in which an entry with those ports was last learnt, or 0.
// Packets without a current hint skip the lookup in `flows`, which costs much more.
struct hints {
	__u16 period[HINTS];
};

// The key and value of the `frontends` map. Keep their layout in sync with counters.rs.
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

#define MAP(name, kind, key_type, value_type, entries, flags) \
	struct {                                              \
		__uint(type, BPF_MAP_TYPE_##kind);            \
		__uint(key_size, sizeof(key_type));           \
		__uint(value_size, sizeof(value_type));       \
		__uint(max_entries, entries);                 \
		__uint(map_flags, flags);                     \
	} name SEC(".maps")

MAP(flows, LRU_HASH, struct flow, struct entry, 4096, 0);
MAP(hints, ARRAY, __u32, struct hints, 1, 0);
MAP(pending, PERCPU_ARRAY, __u32, struct pending, 1, 0);
MAP(frontends, HASH, struct frontend, struct traffic, 32768, BPF_F_NO_PREALLOC);

#define SAME(a, b) same_words((const __u64 *)&(a), (const __u64 *)&(b), sizeof(a) / 8)

static __always_inline bool same_words(const __u64 *a, const __u64 *b, int words)
{
	__u64 difference = 0;
#pragma unroll
	for (int i = 0; i < words; i++)
		difference |= a[i] ^ b[i];
	return !difference;
}

static __always_inline __u32 ip_header_size(bool is_v6)
{
	return is_v6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
}

// Parses unicast TCP and UDP packets without VLAN tags, IP options, extension headers or fragments.
// Rejects a wrong IP version or length: port rules miss such packets, so caching could bypass a policy.
static __always_inline bool parse(struct __sk_buff *skb, struct packet *packet)
{
	struct flow *flow = &packet->headers.flow;
	struct hop *hop = &packet->headers.hop;
	bool is_v6 = skb->protocol == bpf_htons(ETH_P_IPV6);
	if (skb->vlan_present || (!is_v6 && skb->protocol != bpf_htons(ETH_P_IP)))
		return false;

	// After decapsulation, the inner headers may still be in a non-linear page.
	__u32 wanted = ETH_HLEN + ip_header_size(is_v6) + sizeof(struct tcphdr);
	if ((void *)(long)skb->data + wanted > (void *)(long)skb->data_end)
		bpf_skb_pull_data(skb, wanted < skb->len ? wanted : skb->len);
	asm volatile("" ::: "memory");
	void *frame = (void *)(long)skb->data, *end = (void *)(long)skb->data_end, *transport;

	*flow = (struct flow){ .link = skb->ifindex, .is_v6 = is_v6 };
	if (is_v6) {
		struct ipv6hdr *ip = frame + ETH_HLEN;
		transport = ip + 1;
		if (transport + sizeof(struct udphdr) > end)
			return false;
		if (ip->version != 6 || bpf_ntohs(ip->payload_len) + sizeof(*ip) != skb->len - ETH_HLEN)
			return false;
		__builtin_memcpy(flow->ip, &ip->saddr, sizeof(flow->ip));
		flow->protocol = ip->nexthdr;
		hop->ttl = ip->hop_limit;
	} else {
		struct iphdr *ip = frame + ETH_HLEN;
		transport = ip + 1;
		if (transport + sizeof(struct udphdr) > end)
			return false;
		if (ip->version != 4 || bpf_ntohs(ip->tot_len) != skb->len - ETH_HLEN)
			return false;
		if (ip->ihl != sizeof(*ip) / 4 || ip->frag_off & bpf_htons(0x3fff))
			return false;
		flow->ip[SOURCE][0] = ip->saddr;
		flow->ip[DESTINATION][0] = ip->daddr;
		flow->protocol = ip->protocol;
		hop->ttl = ip->ttl;
	}
	__builtin_memcpy(hop->macs, (__u16 *)frame, sizeof(hop->macs));
	__builtin_memcpy(flow->port, (__be16 *)transport, sizeof(flow->port));

	__u32 headers = ip_header_size(is_v6);
	struct tcphdr *tcp = transport;
	if (flow->protocol == IPPROTO_UDP) {
		headers += sizeof(struct udphdr);
		packet->begins_or_ends = false;
	} else if (flow->protocol == IPPROTO_TCP && (void *)(tcp + 1) <= end) {
		headers += tcp->doff * 4;
		packet->begins_or_ends = tcp->syn || tcp->fin || tcp->rst || !tcp->ack;
	} else {
		return false;
	}
	packet->size = skb->gso_size ? headers + skb->gso_size : skb->len - ETH_HLEN;
	bool is_multicast = *(__u8 *)frame & 1;
	return !is_multicast;
}

// Counts a packet for the frontend at the given `side` of its flow, if there is one.
static __always_inline void count(struct __sk_buff *skb, const struct flow *flow, int side)
{
	struct frontend key = { .port = flow->port[side], .protocol = flow->protocol, .is_v6 = flow->is_v6 };
	__builtin_memcpy(key.ip, flow->ip[side], sizeof(key.ip));
	struct traffic *traffic = bpf_map_lookup_elem(&frontends, &key);
	if (!traffic) {
		key.port = 0;
		traffic = bpf_map_lookup_elem(&frontends, &key);
	}
	if (traffic) {
		__sync_fetch_and_add(&traffic->as[side].packets, 1);
		__sync_fetch_and_add(&traffic->as[side].bytes, skb->len - ETH_HLEN);
	}
}

// Returns the checksum delta for replacing the words `from` with `to` (RFC 1624).
static __always_inline __u32 checksum_difference(const __be32 *from, const __be32 *to, int words)
{
	__u64 sum = 0;
#pragma unroll
	for (int i = 0; i < words; i++)
		sum += (__u64)(__u32)~from[i] + to[i];
	sum = (sum >> 32) + (__u32)sum;
	return (sum >> 32) + sum;
}

// Rewrites a packet's headers from `in` to `out`. Returns non-zero on failure, such as lack of memory.
//
// The NIC's whole-packet checksum (CHECKSUM_COMPLETE) stays valid. A changed field and the checksum
// that covers it cancel out, and helper flags account for the other changes.
static __always_inline long rewrite(struct __sk_buff *skb, const struct headers *in, const struct headers *out)
{
	const struct flow *from = &in->flow, *to = &out->flow;
	__u32 ips = checksum_difference(from->ip[0], to->ip[0], 8);
	__u32 transport = ETH_HLEN + ip_header_size(from->is_v6);
	long failed = bpf_skb_store_bytes(skb, 0, out->hop.macs, sizeof(out->hop.macs), 0);

	if (from->is_v6) {
		__u8 next_and_limit[2] = { to->protocol, out->hop.ttl };
		failed |= bpf_skb_store_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, nexthdr), next_and_limit,
					      sizeof(next_and_limit), BPF_F_RECOMPUTE_CSUM);
		failed |= bpf_skb_store_bytes(skb, ETH_HLEN + offsetof(struct ipv6hdr, saddr), to->ip,
					      sizeof(to->ip), BPF_F_RECOMPUTE_CSUM);
	} else {
		struct iphdr *old = (void *)(long)skb->data + ETH_HLEN;
		if ((void *)(old + 1) > (void *)(long)skb->data_end)
			return -1;
		struct iphdr ip = *old;
		ip.ttl = out->hop.ttl;
		ip.saddr = to->ip[SOURCE][0];
		ip.daddr = to->ip[DESTINATION][0];
		__u32 sum = checksum_difference((__be32 *)&ip, (__be32 *)old, sizeof(ip) / 4);
		sum = (sum >> 16) + (__u16)sum + ip.check;
		sum = (sum >> 16) + (__u16)sum;
		ip.check = ((sum >> 16) + (__u16)sum) % 0xffff;
		failed |= bpf_skb_store_bytes(skb, ETH_HLEN, &ip, sizeof(ip), 0);
	}

	bool is_udp = from->protocol == IPPROTO_UDP;
	__u32 checksum = transport + (is_udp ? offsetof(struct udphdr, check) : offsetof(struct tcphdr, check));
	__u64 flags = is_udp ? BPF_F_MARK_MANGLED_0 : 0;
	failed |= bpf_l4_csum_replace(skb, checksum, 0, ips, flags | BPF_F_PSEUDO_HDR);
	__be32 old_ports = *(__be32 *)from->port, ports = *(__be32 *)to->port;
	if (old_ports != ports) {
		failed |= bpf_l4_csum_replace(skb, checksum, old_ports, ports, flags | sizeof(ports));
		failed |= bpf_skb_store_bytes(skb, transport, &ports, sizeof(ports), 0);
	}
	return failed;
}

// Reads a packet's egress headers from its entry. Returns false if the packet must take the slow path.
static __always_inline bool look_up(const struct entry *entry, const struct packet *packet, struct headers *out)
{
	// An LRU map reuses evicted entries immediately, so copy first and then check the entry's flow.
	*out = entry->out;
	asm volatile("" ::: "memory");
	return SAME(entry->in, packet->headers) && entry->packets >= THRESHOLD &&
	       packet->size <= entry->largest && bpf_ktime_get_coarse_ns() < entry->expires;
}

static __always_inline struct pending *pending_here(void)
{
	__u32 only = 0;
	return bpf_map_lookup_elem(&pending, &only);
}

// Returns the hint that both directions of a flow share.
static __always_inline __u16 *hint_of(const struct flow *flow)
{
	__u32 only = 0;
	struct hints *all = bpf_map_lookup_elem(&hints, &only);
	__u32 hash = bpf_ntohs(flow->port[SOURCE] ^ flow->port[DESTINATION]);
	hash ^= hash >> 13;
	// Keep the modulo last. Older verifiers do not know the range of a byte-swapped value.
	asm volatile("" : "+r"(hash));
	return all ? &all->period[hash % HINTS] : NULL;
}

// Returns the number of the period that contains `now`. It is never 0.
static __always_inline __u16 period_of(__u64 now)
{
	return now >> HINT_SHIFT | 0x8000;
}

static __always_inline void set_hint(const struct flow *flow, __u64 now)
{
	__u16 *hint = hint_of(flow);
	if (hint)
		*hint = period_of(now);
}

// Returns false if neither direction of the flow has a valid entry.
static __always_inline bool has_hint(const struct flow *flow)
{
	__u16 *hint = hint_of(flow);
	__u16 period = hint ? *hint : 0;
	return period && ((period_of(bpf_ktime_get_coarse_ns()) - period) & 0x7fff) <= 1;
}

static __always_inline bool is_sampled(struct pending *slow)
{
	if (++slow->unsampled < SAMPLING)
		return false;
	slow->unsampled = 0;
	return true;
}

// Ingress hook: forwards a packet from the cache, or records it for `weft_learn`.
SEC("classifier")
int weft_forward(struct __sk_buff *skb)
{
	struct pending *slow = pending_here();
	if (!slow)
		return PASS;
	slow->skb = NULL;
	struct packet packet = {};
	if (!parse(skb, &packet))
		return PASS;

	struct entry *entry = NULL;
	bool is_hinted = has_hint(&packet.headers.flow);
	if (is_hinted && !packet.begins_or_ends)
		entry = bpf_map_lookup_elem(&flows, &packet.headers.flow);
	if (packet.begins_or_ends ? !is_hinted : !entry && !is_sampled(slow))
		return PASS;
	struct headers cached;
	if (!entry || !look_up(entry, &packet, &cached)) {
		slow->skb = skb;
		slow->packet = packet;
		return PASS;
	}

	const struct headers *in = &packet.headers, *out = &cached;
	bool is_answer = !SAME(in->flow.ip[SOURCE], out->flow.ip[SOURCE]);
	bool is_request = !SAME(in->flow.ip[DESTINATION], out->flow.ip[DESTINATION]);
	if (is_answer)
		count(skb, &out->flow, SOURCE);
	if (is_request)
		count(skb, &in->flow, DESTINATION);
	bool is_changed = is_answer || is_request || !SAME(in->hop, out->hop) ||
			  *(__be32 *)in->flow.port != *(__be32 *)out->flow.port;
	if (is_changed && rewrite(skb, in, out))
		return TC_ACT_SHOT;
	return bpf_redirect(out->flow.link, 0);
}

// Deletes the entries of both directions. Conntrack must see the connection close, and a new
// connection with the same ports may get another backend.
static __always_inline void forget(const struct flow *in, const struct flow *out)
{
	struct flow back = *out;
#pragma unroll
	for (int side = SOURCE; side <= DESTINATION; side++) {
		__builtin_memcpy(back.ip[side], out->ip[!side], sizeof(back.ip[side]));
		back.port[side] = out->port[!side];
	}
	bpf_map_delete_elem(&flows, in);
	bpf_map_delete_elem(&flows, &back);
}

// Egress hook: records how the slow path rewrote and forwarded the pending packet.
SEC("classifier")
int weft_learn(struct __sk_buff *skb)
{
	struct pending *slow = pending_here();
	if (!slow)
		return PASS;
	// Skip flooded frames, whose clone leaves first. Also skip the gateway's own packets, which have no
	// ingress link but may reuse the sk_buff of a dropped packet.
	bool is_pending = slow->skb == skb && skb->ingress_ifindex;
	slow->skb = NULL;
	if (!is_pending)
		return PASS;
	struct packet packet = {};
	if (!parse(skb, &packet) || packet.size != slow->packet.size)
		return PASS;

	const struct headers *in = &slow->packet.headers;
	if (packet.begins_or_ends) {
		forget(&in->flow, &packet.headers.flow);
		return PASS;
	}
	__u64 now = bpf_ktime_get_coarse_ns();
	// Replies arrive with the egress ports, and their FIN must delete this entry too.
	set_hint(&in->flow, now);
	set_hint(&packet.headers.flow, now);
	struct entry *entry = bpf_map_lookup_elem(&flows, &in->flow);
	if (entry && SAME(entry->in, *in) && SAME(entry->out, packet.headers) &&
	    now < entry->expires + LIFETIME_NS) {
		if (now >= entry->expires || packet.size > entry->largest)
			entry->largest = packet.size;
		if (now >= entry->expires)
			entry->expires = now + LIFETIME_NS;
		if (entry->packets < THRESHOLD)
			entry->packets++;
	} else {
		struct entry first = { *in, packet.headers, now + LIFETIME_NS, packet.size, 1 };
		bpf_map_update_elem(&flows, &in->flow, &first, BPF_ANY);
	}
	return PASS;
}
