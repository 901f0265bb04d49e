#!/bin/sh
# Closes port 443 of the service `proxy` to all clients except Cloudflare, and writes the same list
# for nginx to cloudflare.conf, which nginx-real-ip.conf includes. Ban visitors at the CDN, because
# your hosts see only its addresses.
#
# First save the IPv4 and IPv6 ranges from https://www.cloudflare.com/ips/ in cloudflare.txt, one on
# each line. Run the script again when the ranges change.
set -eu

# Without a range, the port would be open to all clients.
if ! grep -q '[^[:space:]]' cloudflare.txt; then
  echo "cloudflare.txt lists no address ranges" >&2
  exit 1
fi

# This declares the service, which overrides the proxy's labels. If those have further settings, weft
# prints a command that keeps them. Run that once, and then this script again.
#
# Repeat the port's mapping and options, such as 443:8443 or --mode host. Add the same command for
# port 80 if you publish that too.
# shellcheck disable=SC2046 # Each word is an argument.
weft publish proxy 443 $(sed 's/^./--allow-from &/' cloudflare.txt)

sed 's/..*/set_real_ip_from &;/' cloudflare.txt >cloudflare.conf
