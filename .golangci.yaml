# A small set of strict linters. Each disabled check has a comment with the reason.
version: "2"

run:
  timeout: 15m
  build-tags: [mutants]

linters:
  default: none
  enable:
    - copyloopvar
    - depguard
    - errcheck
    - errorlint
    - fatcontext
    - forbidigo
    - funlen
    - gocritic
    - govet
    - ineffassign
    - intrange
    - misspell
    - nakedret
    - nolintlint
    - revive
    - staticcheck
    - testifylint
    - unconvert
    - unparam
    - unused
    - usestdlibvars
    - wastedassign

  settings:
    depguard:
      rules:
        # Packages that users build must not import test-only dependencies.
        shipped:
          files:
            - $all
            - "!$test"
            - "!**/internal/testenv/containers/**"
            - "!**/internal/testenv/mongotest/**"
            - "!**/internal/testenv/storetest/**"
            - "!**/internal/testenv/withmongo/**"
            - "!**/bench/**"
            - "!**/tests/**"
          deny:
            - pkg: github.com/stretchr/testify
              desc: test-only dependency in a package that users build
            - pkg: github.com/anishathalye/porcupine
              desc: test-only dependency in a package that users build
            - pkg: github.com/execstore/mongostore/internal/testenv/mongotest
              desc: imports testify; use internal/testenv/mongod instead
            - pkg: github.com/execstore/mongostore/internal/testenv/storetest
              desc: imports testify
            - pkg: github.com/execstore/mongostore/internal/testenv/containers
              desc: imports testcontainers-go; use internal/testenv/mongod instead
            - pkg: github.com/testcontainers
              desc: test-only dependency in a package that users build
        # The layers, from the lowest; see .github/CONTRIBUTING.md#source-layout. With list-mode lax, a package may import anything
        # from other modules, and from this one only what allow lists.
        layer-base:
          files: ["**/internal/base/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/execstore/mongostore/internal/base
          deny: &this-module
            - pkg: github.com/execstore/mongostore
              desc: a package may import only its own layer and lower ones
        layer-storage:
          files: ["**/internal/storage/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/execstore/mongostore/internal/base
            - github.com/execstore/mongostore/internal/storage
          deny: *this-module
        layer-stores:
          files: ["${base-path}/*.go", "${base-path}/outbox/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/execstore/mongostore$
            - github.com/execstore/mongostore/internal/base
            - github.com/execstore/mongostore/internal/storage
          deny: *this-module
        layer-runs:
          files: ["**/internal/admin/**", "**/internal/runs/**", "!$test"]
          list-mode: lax
          allow:
            - github.com/execstore/mongostore$
            - github.com/execstore/mongostore/internal/admin
            - github.com/execstore/mongostore/internal/base
            - github.com/execstore/mongostore/internal/runs
            - github.com/execstore/mongostore/internal/storage
            - github.com/execstore/mongostore/outbox
          deny: *this-module
        layer-flow:
          files: ["${base-path}/flow/**", "!$test"]
          deny:
            - pkg: github.com/execstore/mongostore/monitor
              desc: a higher layer
            - pkg: github.com/execstore/mongostore/mongostoretest
              desc: a higher layer
    errcheck:
      exclude-functions: # errors from writing to a terminal, hash or buffer are not actionable
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
        - io.WriteString
    errorlint:
      asserts: false # type assertions deliberately match the error itself, not a wrapped one
      allowed-errors: # the driver returns this error unwrapped
        - err: go.mongodb.org/mongo-driver/v2/mongo.ErrNoDocuments
          fun: (*go.mongodb.org/mongo-driver/v2/mongo.SingleResult).Raw
    forbidigo:
      forbid:
        - pattern: ^testing\.Short$
          msg: use mongotest.SkipIfShort or mongotest.Scale, so that make test/large finds the test
    gocritic:
      disabled-checks:
        - appendAssign # several slices are often built from a common prefix
        - exitAfterDefer # main runs its cleanup explicitly before it exits
    staticcheck:
      checks: [all, -QF*] # quick fixes are a matter of taste
    testifylint:
      disable:
        - encoded-compare # stored data is compared byte for byte
        - equal-values # integer width is irrelevant in stored values
        - expected-actual # expected values are often computed too
        - float-compare # stored times must round-trip exactly
        - useless-assert # tests assert that two calls of one function return different values
    funlen:
      lines: 60
      statements: -1 # the line limit is sufficient
      ignore-comments: true
    nolintlint:
      require-explanation: true
      require-specific: true
    revive:
      rules:
        - name: exported
        - name: package-comments
        - name: blank-imports
        - name: context-as-argument
          arguments: [{allowTypesBefore: "*testing.T,testing.TB"}]
        - name: context-keys-type
        - name: error-naming
        - name: error-return
        - name: error-strings
        - name: file-length-limit
          arguments: [{max: 1000, skipComments: true, skipBlankLines: true}]
        - name: increment-decrement
        - name: indent-error-flow
        - name: range
        - name: receiver-naming
        - name: superfluous-else
        - name: time-naming
        - name: unexported-return
        - name: unreachable-code
        - name: var-declaration

  exclusions:
    rules:
      - linters: [forbidigo] # the two helpers that replace testing.Short
        path: mongotest/size\.go$
      - linters: [funlen] # table-driven tests are long functions
        path: _test\.go$
      - linters: [revive] # the tests of one source file stay together
        text: file-length-limit
        path: _test\.go$
      - linters: [unparam] # test helpers take explicit arguments for readability, even if all callers pass the same value
        path: _test\.go$

issues:
  max-issues-per-linter: 0
  max-same-issues: 0

formatters:
  enable:
    - gofmt
