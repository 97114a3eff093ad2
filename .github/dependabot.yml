version: 2
updates:
  # The other modules build with the library's working tree, so one pull request must update them all.
  - package-ecosystem: gomod
    directories: [/, /otelmongostore, /bench, /bench/peers, /tests/browser, /tests/values]
    schedule:
      interval: monthly
    groups:
      modules:
        patterns: ["*"]
    ignore:
      # Only scripts/pin changes the version that otelmongostore requires; see .github/CONTRIBUTING.md#releasing.
      - dependency-name: github.com/execstore/mongostore
      - dependency-name: github.com/execstore/mongostore/bench

  - package-ecosystem: gomod
    directory: /scripts/tools
    schedule:
      interval: monthly
    allow:
      - dependency-type: all # go.mod marks the modules of tools as indirect
    groups:
      tools:
        patterns: ["*"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
