# CNI paths for Nomad clients. Copy deploy/cni/weft.conflist to /etc/cni/net.d. Nomad reads
# that directory at startup and on SIGHUP.

client {
  enabled        = true
  cni_path       = "/opt/cni/bin:/usr/lib/cni"
  cni_config_dir = "/etc/cni/net.d"
}
