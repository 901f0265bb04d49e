// VXLAN over IPv4 without the host's IP stack, after the idea of ONCache (NSDI 2025).
//
// The host's firewall and routes must still decide. So the shortcut to and from each peer is a permit, and
// only a packet that has passed the host's IP stack renews it. That packet also supplies the interface, the
// outer MAC addresses and a size that is known to fit.
#pragma once

#include "network.h"

struct peer {
	__be32 vtep;
	__u32 vni;
};

struct permit {
	__u64 may_send_until, may_receive_until;
	__be32 local; // this host's VTEP
	__u32 host_transit;
	__u32 arrival; // the tag of the packet that renewed the permit for receiving
	__u32 link, largest;
	__be16 port;
	struct mac next_hop, own;
};

struct outer {
	struct iphdr ip;
	struct udphdr udp;
	__be32 flags, vni;
};
#define OVERHEAD (ETH_HLEN + sizeof(struct outer))
#define VXLAN_FLAGS bpf_htonl(1 << 27)

// The default of `ip_local_port_range`, from which the VXLAN device takes its source ports.
#define FIRST_PORT 32768
#define LAST_PORT 60999

// The priority of a decapsulated packet on the transit link. A veth clears the priority of all other packets.
#define DECAPSULATED 0x77656674
// BPF_F_ADJ_ROOM_DECAP_L3_IPV6, which Linux 6.3 added.
#define TO_IPV6 (1ULL << 8)

// The agent never writes to these two maps. `sockets` has the hashes of TCP connections that end in a
// container's own socket.
#define SOCKETS 8192
MAP(permits, LRU_HASH, struct peer, struct permit, 8192, 0);
MAP(sockets, ARRAY, __u32, __u32, SOCKETS, 0);
// The peers whose path drops packets without a UDP checksum.
MAP(checksummed, HASH, __be32, __u8, 4096, BPF_F_NO_PREALLOC);

// Returns a hash that both directions of a connection share.
INLINE __u32 socket_hash(const struct flow *flow, __u32 vni)
{
	return mix(mix(vni, fold(flow->ip[SOURCE])), flow->port[SOURCE]) +
	       mix(mix(vni, fold(flow->ip[DESTINATION])), flow->port[DESTINATION]);
}

// Returns the network's permit for a peer. If there is none, creates one for the host's programs to renew.
INLINE struct permit *permit_for(const struct network *network, __be32 vtep)
{
	struct peer peer = { vtep, network->vni };
	struct permit *permit = bpf_map_lookup_elem(&permits, &peer);
	if (permit && permit->host_transit == network->host_transit && permit->local == network->vtep)
		return permit;
	struct permit expired = { .local = network->vtep, .host_transit = network->host_transit, .port = network->vxlan_port };
	bpf_map_update_elem(&permits, &peer, &expired, BPF_ANY);
	return NULL;
}

// Renews the permit for receiving, if a packet that comes out of the VXLAN device has a tag.
INLINE void renew_receiving(struct __sk_buff *skb, const struct network *network, const struct headers *in)
{
	struct endpoint *from = remote_at(in, SOURCE);
	struct permit *permit = from && from->vtep ? permit_for(network, from->vtep) : NULL;
	if (permit && skb->priority) {
		permit->arrival = skb->priority;
		permit->may_receive_until = bpf_ktime_get_coarse_ns() + LIFETIME_NS;
	}
	skb->priority = 0;
}

// Returns the permit under which `packet` may be sent to the peer `vtep` now, if there is one.
INLINE struct permit *permit_to_send(const struct network *network, const struct packet *packet, __be32 vtep)
{
	struct permit *permit = permit_for(network, vtep);
	if (!permit || packet->size > permit->largest || bpf_ktime_get_coarse_ns() >= permit->may_send_until)
		return NULL;
	return permit;
}

// Returns the peer of the remote endpoint `to`, or 0 if a frame with the headers `out` needs the VXLAN device.
INLINE __be32 shortcut_peer(const struct network *network, const struct endpoint *to, const struct headers *out)
{
	return to && network->may_encapsulate && same_mac(&to->mac, &out->hop.to) ? to->vtep : 0;
}

// Sends a packet with the headers `out` to the peer `vtep`. Returns PASS if the VXLAN device must do that.
// A packet that `has_copy` goes through the transit link's queue, behind that copy.
INLINE int encapsulate(struct __sk_buff *skb, const struct network *network, const struct packet *packet,
		       const struct headers *out, __be32 vtep, bool has_copy)
{
	if (out->flow.protocol == IPPROTO_TCP) {
		struct bpf_sock *socket = skb->sk;
		if (socket && socket->state == BPF_TCP_ESTABLISHED) {
			__u32 hash = socket_hash(&out->flow, network->vni), *slot = element_of(&sockets, hash % SOCKETS);
			if (slot && *slot != hash)
				*slot = hash;
		}
	} else if (skb->gso_size) {
		return PASS;
	}
	struct permit *permit = permit_to_send(network, packet, vtep);
	__u32 size = skb->len + sizeof(struct outer);
	if (!permit || size > 0xffff)
		return PASS;

	// These are the headers that the VXLAN device writes, except that UDP has no checksum. An equal source
	// port keeps a flow's packets on one path through the underlay.
	__u32 hash = bpf_get_hash_recalc(skb);
	__u16 port = ((__u64)(hash ^ hash << 16) * (LAST_PORT - FIRST_PORT) >> 32) + FIRST_PORT;
	struct {
		__u16 alignment;
		struct mac next_hop, own;
		__be16 type;
		struct outer outer;
		struct mac to, from;
		__be16 inner_type;
	} headers = {
		.next_hop = permit->next_hop, .own = permit->own, .type = bpf_htons(ETH_P_IP),
		.outer = {
			// A congestion mark becomes ECT(0) (RFC 3168 §9.1.1).
			.ip = { .version = 4, .ihl = 5, .tos = packet->ecn - (packet->ecn & packet->ecn >> 1),
				.tot_len = bpf_htons(size), .id = bpf_get_prandom_u32(), .ttl = 64,
				.protocol = IPPROTO_UDP, .saddr = network->vtep, .daddr = vtep },
			.udp = { .source = bpf_htons(port), .dest = network->vxlan_port,
				 .len = bpf_htons(size - sizeof(struct iphdr)) },
			.flags = VXLAN_FLAGS, .vni = bpf_htonl(network->vni << 8),
		},
		.to = out->hop.to, .from = out->hop.from,
		.inner_type = out->flow.is_v6 ? bpf_htons(ETH_P_IPV6) : bpf_htons(ETH_P_IP),
	};
	headers.outer.ip.check = header_checksum(&headers.outer.ip);
	__u32 link = permit->link;

	// These flags let the kernel or the NIC segment a large packet later. They need Linux 5.13.
	__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L4_UDP |
		      BPF_F_ADJ_ROOM_ENCAP_L2_ETH | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN);
	if (bpf_skb_adjust_room(skb, OVERHEAD, BPF_ADJ_ROOM_MAC, flags))
		return PASS; // For example, the container's packet is already a tunnel's.
	if (bpf_skb_store_bytes(skb, 0, &headers.next_hop, OVERHEAD + ETH_HLEN, 0))
		return TC_ACT_SHOT;
	bpf_set_hash(skb, hash);
	if (has_copy)
		return bpf_redirect(network->transit, 0);
	skb->priority = link;
	return bpf_redirect_peer(network->transit, 0);
}

// Returns the permit of a VXLAN packet on an underlay interface, and copies its outer headers. The peer is at
// `side`. Every packet of the host pays for the first tests.
INLINE struct permit *permit_of(struct __sk_buff *skb, int side, struct outer *copy)
{
	if (skb->protocol != bpf_htons(ETH_P_IP))
		return NULL;
	pull(skb, OVERHEAD);
	struct outer *outer = (void *)(long)skb->data + ETH_HLEN;
	if ((void *)(outer + 1) > (void *)(long)skb->data_end || outer->ip.protocol != IPPROTO_UDP ||
	    outer->flags != VXLAN_FLAGS)
		return NULL;
	*copy = *outer;
	const struct iphdr *ip = &copy->ip;
	__u32 size = skb->len - ETH_HLEN;
	if (skb->vlan_present || ip->version != 4 || ip->ihl != sizeof(*ip) / 4 || ip->frag_off & bpf_htons(0x3fff) ||
	    bpf_ntohs(ip->tot_len) != size || bpf_ntohs(copy->udp.len) != size - sizeof(*ip) || copy->vni & bpf_htonl(0xff))
		return NULL;
	struct peer peer = { side == SOURCE ? ip->saddr : ip->daddr, bpf_ntohl(copy->vni) >> 8 };
	struct permit *permit = bpf_map_lookup_elem(&permits, &peer);
	bool is_ours = permit && permit->port == copy->udp.dest && permit->local == (side == SOURCE ? ip->daddr : ip->saddr);
	return is_ours ? permit : NULL;
}

// Returns whether removing the outer headers here has the same result as in the VXLAN device.
INLINE bool may_decapsulate(struct __sk_buff *skb, const struct outer *outer, const struct packet *inner)
{
	const struct flow *flow = &inner->headers.flow;
	// The device copies ECT(1) and congestion marks to the inner header.
	if (skb->pkt_type != PACKET_HOST || outer->ip.tos & 1 || header_checksum(&outer->ip) || !has_ports(flow))
		return false;
	if (!skb->gso_size)
		return true;
	// A large packet stays marked as a tunnel's. A TCP socket ignores that, but UDP cannot split such a packet,
	// and a NIC would segment it wrongly if the container forwarded it.
	__u32 hash = socket_hash(flow, bpf_ntohl(outer->vni) >> 8), *slot = element_of(&sockets, hash % SOCKETS);
	return flow->protocol == IPPROTO_TCP && slot && *slot == hash;
}
