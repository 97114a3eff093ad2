# Few linters, strict ones. What is switched off has its reason beside it.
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
        # What users build: the driver, and nothing that only tests need.
        shipped:
          files:
            - $all
            - "!$test"
            - "!**/internal/testenv/mongotest/**"
            - "!**/internal/testenv/monitortest/**"
            - "!**/internal/testenv/withmongo/**"
            - "!**/bench/**"
            - "!**/tests/**"
          deny:
            - pkg: github.com/stretchr/testify
              desc: tests only, users build this package
            - pkg: github.com/anishathalye/porcupine
              desc: tests only, users build this package
            - pkg: github.com/execstore/mongostore/internal/testenv/mongotest
              desc: it brings testify and testcontainers-go; internal/testenv/mongod does not
            - pkg: github.com/testcontainers
              desc: tests only, users build this package
    errcheck:
      exclude-functions: # a line on a terminal, or into a hash or a buffer, that fails is nothing to act on
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
        - io.WriteString
    errorlint:
      asserts: false # a type assertion asks for that type here, not for what it wraps
      allowed-errors: # the driver returns it as it is
        - err: go.mongodb.org/mongo-driver/v2/mongo.ErrNoDocuments
          fun: (*go.mongodb.org/mongo-driver/v2/mongo.SingleResult).Raw
    gocritic:
      disabled-checks:
        - appendAssign # a common beginning, and several ends to it
        - exitAfterDefer # main calls what it deferred before it exits
    staticcheck:
      checks: [all, -QF*] # quick fixes are a matter of taste
    testifylint:
      disable:
        - encoded-compare # what is stored is compared byte by byte
        - equal-values # numbers of any width are alike on the wire
        - expected-actual # what is expected is often computed too
        - float-compare # a stored time must come back exactly
        - useless-assert # two calls of one function must not give the same
    funlen:
      lines: 60
      statements: -1 # lines say it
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
          arguments: [{max: 500, skipComments: true, skipBlankLines: true}]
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
      - linters: [funlen] # a table of cases is one long function
        path: _test\.go$
      - linters: [unparam] # a helper of tests says what it is about, though all say the same
        path: _test\.go$

issues:
  max-issues-per-linter: 0
  max-same-issues: 0

formatters:
  enable:
    - gofmt
