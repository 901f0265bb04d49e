# Joins the hosts of the inventory group `weft` into one cluster. Run it from target/packages:
#   ansible-playbook -i HOSTS -e weft_package=$PWD/weft_0.10.0_amd64.deb …/deploy/ansible/site.yml
# The playbook is idempotent. With a newer package, it upgrades one host at a time.
- hosts: weft
  become: true
  gather_facts: false
  roles: [weft]
