---
argument_specs:
  main:
    short_description: Install an encryption configuration, which the running API server reloads
    options:
      encryption_keys_descriptor:
        type: int
        required: true
        description: >-
          Inherited file descriptor for the encryption configuration. It never appears in a variable, an argument, or a
          file.
