name: Bug report
description: The library, the monitor or the command does not behave as documented.
body:
  - type: markdown
    attributes:
      value: |
        **This report is public. Remove passwords, connection strings, tokens and your users' data from everything that you paste.**

        Report a vulnerability [privately](https://github.com/execstore/mongostore/security/policy) instead.
        [Troubleshooting](https://github.com/execstore/mongostore/blob/main/docs/runbook.md#troubleshooting) explains the common errors.
  - type: textarea
    id: problem
    attributes:
      label: Problem
      description: What happened, and what did you expect? Include the full text of any error.
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: Steps to reproduce
      description: A short program or test is best. Name the settings that differ from the defaults.
    validations:
      required: true
  - type: input
    id: library-version
    attributes:
      label: mongostore version
      description: The output of `go list -m github.com/execstore/mongostore`, or of `mongostore version` for the command.
    validations:
      required: true
  - type: input
    id: driver-version
    attributes:
      label: Driver version
      description: The output of `go list -m go.mongodb.org/mongo-driver/v2`. `mongostore version` prints it too.
    validations:
      required: true
  - type: input
    id: go-version
    attributes:
      label: Go version
      description: The output of `go version`.
    validations:
      required: true
  - type: input
    id: server-version
    attributes:
      label: Server version
      description: The result of `db.version()` in mongosh. For a hosted service, also give its name.
    validations:
      required: true
  - type: dropdown
    id: topology
    attributes:
      label: Topology
      options:
        - Standalone
        - Replica set
        - Sharded cluster
        - Unknown, or no server is involved
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of mongostore doctor
      description: >-
        Run [`mongostore doctor`](https://github.com/execstore/mongostore/blob/main/docs/command.md) on the affected database, with
        `-flow` for workflow runs. Its output can include host names, IDs and the errors of your handlers.
      render: text
  - type: checkboxes
    id: credentials
    attributes:
      label: Credentials
      options:
        - label: I have removed passwords, connection strings and other secrets from this report.
          required: true
