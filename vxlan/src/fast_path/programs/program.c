// The fast path's tc programs. See ../mod.rs for the design. Run `make bpf` to rebuild program.o.

#include "cache.h"
#include "connections.h"
#include "counters.h"
#include "icmp.h"
#include "network.h"
#include "tunnel.h"

// The SHA-256 digest of this directory's sources. A test uses it to detect an outdated program.o.
const char source_digest[] SEC("source") = SOURCE_DIGEST;

// Forwards a packet that arrives on one of the network's links, or returns PASS.
INLINE int forward(struct __sk_buff *skb, const struct network *network, struct pending *slow)
{
	struct packet packet = {};
	struct headers *in = &packet.headers, out;
	if (!parse(skb, 0, &packet))
		return PASS;
	if (in->flow.link == network->transit)
		in->flow.link = network->trunk;
	else if (in->flow.link == network->trunk && network->transit)
		renew_receiving(skb, network, &in->flow);

	struct endpoint *to = in->flow.protocol == IPPROTO_TCP ? bridged_to(network, &packet) : NULL;
	if (to) {
		out = *in;
		out.flow.link = to->link;
	} else {
		__be32 reporter[4] __attribute__((aligned(8)));
		copy_address(reporter, in->flow.ip[SOURCE]);
		bool is_error = !has_ports(&in->flow);
		if (is_error && !parse_quote(skb, &packet))
			return PASS;
		// A container may report errors only in its own name.
		if (is_error && in->flow.link != network->trunk && in->flow.link != network->uplink &&
		    !SAME(reporter, in->flow.ip[SOURCE]))
			return PASS;

		enum tracking tracking = in->flow.protocol == IPPROTO_TCP ? track(network, &packet, &out) : UNTRACKED;
		if (tracking == DROPPED)
			return TC_ACT_SHOT;
		if (tracking == UNTRACKED) {
			if (is_error)
				return PASS;
			slow->precedent.protocol = 0;
			if (!opens(&packet) || !open(network, slow, &packet, &out)) {
				// This field of the packet survives the slow path, even a wait for ARP.
				if (opens(&packet))
					skb->tc_index = origin_of(&in->flow);
				if (!is_cached(skb, slow, &packet, &out))
					return PASS;
			}
		}

		if (is_error) {
			if (rewrite_quote(skb, &in->flow, &out.flow, reporter))
				return TC_ACT_SHOT;
		} else if (network->has_services) {
			if (!SAME(in->flow.ip[SOURCE], out.flow.ip[SOURCE]))
				count(skb, &out.flow, SOURCE);
			if (!SAME(in->flow.ip[DESTINATION], out.flow.ip[DESTINATION]))
				count(skb, &in->flow, DESTINATION);
		}
		bool is_changed = !SAME(in->hop, out.hop) || !SAME(in->flow.ip, out.flow.ip) ||
				  *(__be32 *)in->flow.port != *(__be32 *)out.flow.port;
		if (is_changed && rewrite(skb, in, &out))
			return TC_ACT_SHOT;
		bool passes_uplink = in->flow.link == network->uplink || out.flow.link == network->uplink;
		if (packet.flags & SYN && passes_uplink && clamp(skb, network, &out.flow))
			return TC_ACT_SHOT;
		if (out.flow.link == network->trunk && network->transit && !is_error)
			to = endpoint_at(&out.flow, DESTINATION);
	}

	skb->tc_index = 0;
	if (to && to->vtep && network->transit && same_mac(&to->mac, &out.hop.to)) {
		int verdict = encapsulate(skb, network, &packet, &out, to->vtep);
		if (verdict != PASS)
			return verdict;
	}
	// Handshakes stay visible on the ports.
	if (out.flow.link == network->trunk || !network->may_enter || packet.flags & (SYN | RST))
		return bpf_redirect(out.flow.link, 0);
	// The packet's type is still that for the MAC address that it arrived with.
	bpf_skb_change_type(skb, PACKET_HOST);
	return bpf_redirect_peer(out.flow.link, 0);
}

// Ingress of every link in a network's namespace.
SEC("classifier")
int weft_forward(struct __sk_buff *skb)
{
	struct network *network = value_of(&settings);
	struct pending *slow = value_of(&pending);
	if (!network || !slow)
		return PASS;
	slow->skb = NULL;
	if (skb->ifindex == network->transit) {
		if (skb->priority != DECAPSULATED)
			return TC_ACT_SHOT;
		skb->priority = 0;
	}
	int verdict = forward(skb, network, slow);
	if (verdict != PASS || skb->ifindex != network->transit)
		return verdict;
	slow->skb = NULL;
	return bpf_redirect(network->trunk, BPF_F_INGRESS);
}

// Egress of those links: records how the slow path has rewritten and forwarded a packet.
SEC("classifier")
int weft_learn(struct __sk_buff *skb)
{
	struct network *network = value_of(&settings);
	struct pending *slow = value_of(&pending);
	if (!network || !slow)
		return PASS;
	// Skip flooded frames, whose clone leaves first. Also skip the gateway's own packets, which have no
	// ingress link but may reuse the sk_buff of a dropped packet.
	bool is_pending = slow->skb == skb && skb->ingress_ifindex;
	slow->skb = NULL;
	__u16 origin = skb->tc_index;
	struct packet packet = {};
	struct headers *in = &slow->packet.headers, *out = &packet.headers;
	if (!is_pending && !origin)
		return PASS;
	skb->tc_index = 0;
	if (!parse(skb, 0, &packet) || !has_ports(&out->flow))
		return PASS;
	if (origin && opens(&packet) && !admit(network, &out->flow, origin))
		return TC_ACT_SHOT;
	if (!is_pending || packet.size != slow->packet.size)
		return PASS;

	__u64 now = bpf_ktime_get_coarse_ns();
	if (begins_or_ends(&packet)) {
		forget(&in->flow, &out->flow);
		if (!opens(&packet) || !slow->precedent.protocol || !is_repeatable(network, in, out))
			return PASS;
		in->flow = slow->precedent;
		out->flow.port[SOURCE] = 0;
	} else {
		// Replies arrive with the egress ports, and their FIN must delete this entry too.
		set_hint(&in->flow, now);
		set_hint(&out->flow, now);
	}
	remember(in, out, packet.size, now);
	return PASS;
}

// Ingress of the host's end of a transit link: sends the packets that `encapsulate` has built.
SEC("classifier")
int weft_transit(struct __sk_buff *skb)
{
	__u32 link = skb->priority;
	skb->priority = 0;
	return link ? bpf_redirect(link, 0) : TC_ACT_SHOT;
}

// Egress of an underlay interface: renews the lease for sending.
SEC("classifier")
int weft_sent(struct __sk_buff *skb)
{
	// The VXLAN device's packets have a checksum, and those of `encapsulate` have none.
	struct outer outer, *first = (void *)(long)skb->data + ETH_HLEN;
	if ((void *)(first + 1) > (void *)(long)skb->data_end || !first->udp.check)
		return PASS;
	struct lease *lease = lease_of(skb, DESTINATION, &outer);
	struct packet inner = {};
	if (!lease || !parse(skb, OVERHEAD, &inner) || bpf_skb_load_bytes(skb, 0, &lease->next_hop, 2 * ETH_ALEN))
		return PASS;
	__u64 now = bpf_ktime_get_coarse_ns();
	bool has_expired = now >= lease->may_send_until || lease->link != skb->ifindex;
	if (has_expired || inner.size > lease->largest)
		lease->largest = inner.size;
	// Only an expired lease is renewed, so that `largest` follows a path whose MTU has shrunk.
	if (has_expired) {
		lease->link = skb->ifindex;
		lease->may_send_until = now + LIFETIME_NS;
	}
	return PASS;
}

// Ingress of an underlay interface: removes the outer headers under a lease, or tags the packet. The tag
// renews the lease if the packet gets through the host to the VXLAN device.
SEC("classifier")
int weft_received(struct __sk_buff *skb)
{
	struct outer outer;
	struct lease *lease = lease_of(skb, SOURCE, &outer);
	if (!lease)
		return PASS;
	// A packet on one interface proves nothing about the firewall's rules for another.
	__u32 tag = mix(outer.ip.saddr, skb->ifindex), host_transit = lease->host_transit;
	struct packet inner = {};
	if (lease->arrival == tag && bpf_ktime_get_coarse_ns() < lease->may_receive_until &&
	    parse(skb, OVERHEAD, &inner) && may_decapsulate(skb, &outer, &inner)) {
		bool is_v6 = inner.headers.flow.is_v6;
		__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | (is_v6 ? TO_IPV6 : 0);
		if (!bpf_skb_adjust_room(skb, -(int)OVERHEAD, BPF_ADJ_ROOM_MAC, flags)) {
			inner.headers.hop.ttl = is_v6 ? bpf_htons(ETH_P_IPV6) : bpf_htons(ETH_P_IP);
			// The EtherType takes the place of the TTL, after the MAC addresses.
			if (bpf_skb_store_bytes(skb, 0, &inner.headers.hop, ETH_HLEN, 0))
				return TC_ACT_SHOT;
			skb->priority = DECAPSULATED;
			return bpf_redirect_peer(host_transit, 0);
		}
	}
	skb->priority = tag; // Unlike the mark, this field survives the change of namespace.
	return PASS;
}
