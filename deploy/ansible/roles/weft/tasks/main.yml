- name: Copy the package and the installer
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: /var/cache/weft/
    mode: "0755"
  loop: ["{{ role_path }}/../../../install.sh", "{{ weft_package }}"]
  register: weft_copied

- name: Install weft if the package changed
  ansible.builtin.shell: |
    set -e
    [ "$(cat installed)" != "$SUM" ] || exit 0
    sh install.sh "$FILE"
    echo "$SUM" >installed
    echo changed
  args:
    chdir: /var/cache/weft
  environment:
    FILE: "{{ weft_package | basename }}"
    SUM: "{{ weft_copied.results[1].checksum }}"
  register: weft_installed
  changed_when: weft_installed.stdout_lines[-1:] == ['changed']
  throttle: 1

- name: Configure the agent
  ansible.builtin.copy:
    content: "{{ weft_configuration }}"
    dest: /etc/weft/weft.toml
    mode: "0644"
  when: weft_configuration != ""
  notify: Restart weft

- name: Check whether the host is in a cluster
  ansible.builtin.stat:
    path: /var/lib/weft/identity
  register: weft_identity

- name: Create the cluster and start the agents of existing members
  ansible.builtin.command: weft up {{ weft_options }}
  when: weft_identity.stat.exists or inventory_hostname == weft_first
  register: weft_up
  changed_when: "'in a cluster already' not in weft_up.stdout"

- name: Create a join token for each new host
  ansible.builtin.command: weft token create
  delegate_to: "{{ weft_first }}"
  when: weft_up is skipped
  register: weft_token
  no_log: true

- name: Join the cluster
  ansible.builtin.command:
    cmd: weft up --token-file - {{ weft_options }}
    stdin: "{{ weft_token.stdout }}"
  when: weft_up is skipped
