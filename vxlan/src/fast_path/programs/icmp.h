// Translates the ICMP errors of the connections in connections.h, as conntrack does for its own.
#pragma once

#include "packet.h"

#define ICMP_HEADER_SIZE 8

INLINE __u32 quote_offset(bool is_v6)
{
	return ETH_HLEN + ip_header_size(is_v6) + ICMP_HEADER_SIZE;
}

// If `packet` is an error about TCP, replaces its flow with that of a reply to the quoted packet. The reply
// has no flags, so it does not change the connection's state.
INLINE bool parse_quote(struct __sk_buff *skb, struct packet *packet)
{
	struct flow *flow = &packet->headers.flow;
	struct flow quoted = { .link = flow->link, .protocol = IPPROTO_TCP, .is_v6 = flow->is_v6 };
	__u8 type = *(__u8 *)flow->port;
	if (flow->is_v6) {
		struct {
			struct ipv6hdr ip;
			__be32 ports;
		} quote;
		// Destination unreachable, packet too big, time exceeded and parameter problem.
		if (flow->protocol != IPPROTO_ICMPV6 || type < 1 || type > 4 ||
		    bpf_skb_load_bytes(skb, quote_offset(true), &quote, sizeof(quote)) || quote.ip.nexthdr != IPPROTO_TCP)
			return false;
		__builtin_memcpy(quoted.ip, &quote.ip.saddr, sizeof(quoted.ip));
		*(__be32 *)quoted.port = quote.ports;
	} else {
		struct {
			struct iphdr ip;
			__be32 ports;
		} quote;
		// Destination unreachable, time exceeded and parameter problem.
		if (flow->protocol != IPPROTO_ICMP || (type != 3 && type != 11 && type != 12) ||
		    bpf_skb_load_bytes(skb, quote_offset(false), &quote, sizeof(quote)) ||
		    quote.ip.protocol != IPPROTO_TCP || quote.ip.ihl != sizeof(quote.ip) / 4)
			return false;
		quoted.ip[SOURCE][0] = quote.ip.saddr;
		quoted.ip[DESTINATION][0] = quote.ip.daddr;
		*(__be32 *)quoted.port = quote.ports;
	}
	if (!SAME(quoted.ip[SOURCE], flow->ip[DESTINATION]))
		return false;
	reverse(flow, &quoted);
	packet->flags = 0;
	return true;
}

// Translates the quoted packet of an error that `parse_quote` has turned into the flow `in`. Then sets `in`
// and `out` to the error's own headers, for `rewrite`. `reporter` is the error's source address.
INLINE long rewrite_quote(struct __sk_buff *skb, struct flow *in, struct flow *out, const __be32 *reporter)
{
	struct flow quoted;
	reverse(&quoted, out);
	__u32 at = quote_offset(in->is_v6), checksum = at - ICMP_HEADER_SIZE + 2;
	__u32 ips = checksum_difference(in->ip[0], out->ip[0], 8);
	long failed;
	if (in->is_v6) {
		failed = bpf_l4_csum_replace(skb, checksum, 0, ips, 0);
		failed |= bpf_skb_store_bytes(skb, at + offsetof(struct ipv6hdr, saddr), quoted.ip, sizeof(quoted.ip), 0);
	} else {
		__be32 both[2] = { quoted.ip[SOURCE][0], quoted.ip[DESTINATION][0] };
		failed = bpf_l3_csum_replace(skb, at + offsetof(struct iphdr, check), 0, ips, 0);
		failed |= bpf_skb_store_bytes(skb, at + offsetof(struct iphdr, saddr), both, sizeof(both), 0);
	}
	failed |= bpf_l4_csum_replace(skb, checksum, *(__be32 *)in->port, *(__be32 *)out->port, sizeof(out->port));
	failed |= bpf_skb_store_bytes(skb, at + ip_header_size(in->is_v6), quoted.port, sizeof(quoted.port), 0);

	if (SAME(in->ip[SOURCE], out->ip[SOURCE]))
		copy_address(out->ip[SOURCE], reporter);
	copy_address(in->ip[SOURCE], reporter);
	*(__be32 *)in->port = *(__be32 *)out->port;
	in->protocol = out->protocol = in->is_v6 ? IPPROTO_ICMPV6 : IPPROTO_ICMP;
	return failed;
}
