name: Bug report
description: Gantry does not do what its manual says, or differs from Docker, Compose or Kubernetes
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Report a vulnerability privately, in the Security tab. Remove secrets and tokens from what you paste.
  - type: textarea
    attributes:
      label: What happened, and what did you expect?
      description: Say first if data was lost, a request failed or something ran twice.
    validations: { required: true }
  - type: textarea
    attributes:
      label: Steps to reproduce
      description: The commands, and the smallest Compose file or manifest that shows the problem.
    validations: { required: true }
  - type: input
    attributes:
      label: Versions
      description: The output of `gantry --version` and `uname -rm`, and your distribution.
    validations: { required: true }
  - type: textarea
    attributes:
      label: Diagnostics
      description: The output of `gantry doctor`, `gantry explain SERVICE` and `journalctl -u gantry-server -u gantry-agent -n 100`.
      render: text
