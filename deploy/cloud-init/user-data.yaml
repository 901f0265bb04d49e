#cloud-config
# Joins a host to a cluster at first boot. Replace the URLs with your own, and TOKEN with the output of
# `weft token create --uses 10 --ttl 1h` on an issuer. Anyone who can read the instance's user data can
# read the token, so keep its lifetime short.
write_files:
  - path: /run/weft-token
    permissions: "0600"
    content: TOKEN
runcmd:
  - curl -fsS https://files.example/install.sh | sh -s -- https://files.example/weft_0.10.0_amd64.deb
  - weft up --token-file /run/weft-token
