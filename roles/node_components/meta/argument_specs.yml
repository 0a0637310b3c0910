---
argument_specs:
  main:
    short_description: Install and start everything that a node needs to run Pods
