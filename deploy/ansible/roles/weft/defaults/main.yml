# Path on the control node of the .deb package, .rpm package or binary to install.
weft_package: "{{ undef(hint='set weft_package to the path of a package or binary') }}"

# The host that creates the cluster and issues the join tokens.
weft_first: "{{ groups['weft'] | first }}"

# Options of `weft up`, such as --advertise ADDRESS.
weft_options: ""

# Contents of /etc/weft/weft.toml. If empty, the packaged file is kept.
weft_configuration: ""
