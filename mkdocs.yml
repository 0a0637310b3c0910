# `make docs` copies the top-level pages and docs/ to dist/site-source, so that links work the same as in the repository.
---
site_name: cpkit
site_description: Deploy and maintain highly available Kubernetes clusters
docs_dir: dist/site-source
site_dir: dist/site
strict: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # the site loads nothing from other hosts
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]

markdown_extensions:
  - pymdownx.superfences
  - pymdownx.highlight
  - toc: {permalink: true}

nav:
  - Home:
      - README.md
      - docs/index.md
  - Getting started:
      - docs/tutorial.md
      - docs/requirements.md
      - docs/install.md
      - docs/bootstrap.md
      - docs/adopt.md
      - docs/production.md
  - How-to guides:
      - docs/inventory.md
      - docs/air-gapped.md
      - docs/load-balancer.md
      - docs/networking.md
      - docs/network-policy.md
      - docs/runtime.md
      - docs/registries.md
      - docs/login.md
      - docs/backup.md
      - docs/monitoring.md
      - docs/operator.md
      - docs/ci.md
      - docs/ansible.md
      - docs/kubeadm.md
      - docs/kubeadm-join.md
  - Runbooks:
      - docs/runbooks/upgrade.md
      - docs/runbooks/reconfigure.md
      - docs/runbooks/nodes.md
      - docs/runbooks/replace-node.md
      - docs/runbooks/reboot.md
      - docs/runbooks/renew-certificates.md
      - docs/runbooks/replace-ca.md
      - docs/runbooks/external-ca.md
      - docs/runbooks/disaster-recovery.md
      - docs/runbooks/restore.md
      - docs/runbooks/reset.md
  - Troubleshooting:
      - docs/troubleshooting.md
      - docs/errors.md
  - Reference:
      - docs/reference/commands.md
      - docs/reference/variables.md
      - docs/reference/health-checks.md
      - docs/reference/preflight-checks.md
      - docs/reference/metrics.md
      - docs/reference/custom-resources.md
      - docs/reference/exit-codes.md
      - docs/reference/python-api.md
      - docs/reference/files.md
      - docs/ports.md
      - docs/downloads.md
      - docs/machines.md
      - docs/compatibility.md
      - CHANGELOG.md
  - Design:
      - docs/architecture.md
      - docs/hardening.md
      - docs/comparison.md
      - docs/benchmarks.md
      - docs/conformance.md
  - Project:
      - CONTRIBUTING.md
      - SECURITY.md
