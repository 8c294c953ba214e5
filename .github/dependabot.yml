# Dependabot does not read requirements/*.lock, so workflows/locks.yml updates the Python packages.
version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
    groups:
      actions: {patterns: ["*"]}
  - package-ecosystem: gomod
    directory: /conformance/go
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
    groups:
      go-example: {patterns: ["*"]}
