name: Wrong diagnosis
description: The headline named the wrong cause, missed one, or accused a healthy program.
labels: [diagnosis]
body:
  - type: textarea
    attributes:
      label: What did kvtop say?
      description: The output of `kvtop --once --explain` for the program.
      render: text
    validations:
      required: true
  - type: textarea
    attributes:
      label: What was the real cause, and how do you know?
    validations:
      required: true
  - type: textarea
    attributes:
      label: How can we reproduce it?
      description: >-
        A small program is best. A recording (`--record FILE`) helps too, but it contains function
        names, command lines and source code, so attach one only if those may be public.
