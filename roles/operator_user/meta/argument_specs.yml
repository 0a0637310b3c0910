---
argument_specs:
  main:
    short_description: Give the cpkit operator SSH access with a dedicated user and key
    options:
      operator_user_key:
        type: str
        required: true
        description: The operator's SSH public key.
  absent:
    short_description: Remove the operator's user and its privileges
    options: {}
