name: Bug report
description: kvtop crashed, hung or did not do what the documentation says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Please report security problems privately, as SECURITY.md describes.
  - type: textarea
    attributes:
      label: What happened?
      description: The command you ran, what you expected, and what you saw instead.
    validations:
      required: true
  - type: textarea
    attributes:
      label: Environment
      description: The output of `kvtop --version` and `kvtop doctor`.
      render: text
    validations:
      required: true
