name: Bug report
description: Something does not work as the documentation says
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        Report a vulnerability [privately](https://github.com/lockring/lockring/security/policy).
        Remove access tokens and whole session ids from what you paste: they are passwords.
  - type: textarea
    id: problem
    attributes:
      label: What did you do, what happened, and what did you expect?
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: The output of `lockring --version`, and your client library with its version.
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Output of `lockring cluster status`
      render: text
  - type: textarea
    id: why
    attributes:
      label: Output of `lockring why LOCK`
      description: If a lock was lost, or is not granted.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs of the nodes and of your program
      render: text
