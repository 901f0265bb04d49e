# Add these lines to your proxy, so that fail2ban can ban its visitors. The jail is in proxy.local.
#
# A ban works only on the host that the visitor connects to. If that host forwards the connection to
# a proxy elsewhere, the proxy's host has the log, but its firewall sees only tunnel packets. fail2ban
# then lists the visitor as banned, and the visitor still gets in.
#
# With mode=host, each host serves visitors from its own proxy. Remove any `weft.prefer: standby`, and
# point your domain only at hosts that run a proxy. Several active proxies need the DNS-01 challenge.
# With HTTP-01, run a single proxy.
services:
  proxy:
    labels:
      weft.publish: published=80,target=80,mode=host published=443,target=443,mode=host
    volumes:
      - /var/log/proxy:/var/log/nginx
