name: Bug report
description: Report something that does not work as documented.
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. Follow the security policy instead.
  - type: textarea
    id: problem
    attributes:
      label: Problem
      description: List the commands that you ran, their output, and the result that you expected.
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Version and status
      description: Paste the output of `weft version`, `weft status` and `weft check`.
      render: text
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: Name the distribution, kernel, container engine and firewall, and any NAT or VPN between the hosts.
    validations:
      required: true
  - type: textarea
    id: bundle
    attributes:
      label: Support bundle
      description: >-
        Run `weft bundle && gzip weft-bundle.tar`, and attach the file. It contains no keys or
        tokens, but it lists the names and addresses of your hosts and containers. Review it first,
        because anyone who can read this issue can download it.
