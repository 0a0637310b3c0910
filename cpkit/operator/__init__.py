"""The operator, which reconciles health, certificates, versions and backups with cpkit's custom resources."""
