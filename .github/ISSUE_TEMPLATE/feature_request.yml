name: Feature request
description: Something you could not find out with kvtop.
labels: [enhancement]
body:
  - type: textarea
    attributes:
      label: What were you trying to find out?
    validations:
      required: true
  - type: textarea
    attributes:
      label: How do you find it out today?
