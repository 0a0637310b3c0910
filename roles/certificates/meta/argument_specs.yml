---
argument_specs:
  main:
    short_description: Renew certificates on a running node
    options: &options
      certificates_renew:
        type: str
        default: due
        choices: [due, all]
        description: Which certificates to renew. Certificates that do not match the inventory are always due.
      certificates_days:
        type: int
        default: 0
        description: >-
          Certificates that expire within this many days are due. 0 means 90 days, or a third of the certificate's
          lifetime if that is less.
      certificates_only:
        type: list
        elements: str
        default: []
        description: Renew only these certificates, for example etcd/server or admin.conf.
      certificates_target:
        type: dict
        default: {}
        description: Fingerprints of the certificates to replace, keyed by node and certificate name. Only these are renewed.
      certificates_signed:
        type: dict
        default: {}
        description: >-
          Certificates signed by an external CA, in PEM format, keyed by node and certificate name. Only these are
          installed.
      certificates_requested:
        type: dict
        default: {}
        description: Names of the certificates for an external CA to sign, keyed by node. Used by request.yml.
      certificates_answered:
        type: dict
        default: {}
        description: Files of completed signing requests, keyed by node. Used by remove_requests.yml.
  request:
    short_description: Create keys and signing requests for an external CA, without changing anything in use
    options: *options
  remove_requests:
    short_description: Remove signing requests whose certificates are installed
    options: *options
