# Containers keep running during the restart.
- name: Restart weft
  ansible.builtin.systemd:
    name: weft
    state: restarted
