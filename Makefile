# `make` lists the targets. Settings, as in `make test PKGS=./outbox`:
#   PKGS       the packages to test            (all)
#   TESTFLAGS  more for go test                (such as '-run Commit -count 3')
#   SKIPS      a file that names the only tests that may be skipped (any may)
#   FUZZTIME   how long each target is fuzzed  (10s)
#   DURATION   how long each fault goes on     (10s)
#   ARGS       arguments of a demo             (such as '-orders 100 -kills 2')
# Which server the tests and the demo get, and how to choose it: CONTRIBUTING.md.

GO        ?= go
FUZZTIME  ?= 10s
DURATION  ?= 10s
COVERAGE  ?= 90
COVERFILE ?= cover.out

ifeq ($(shell command -v $(GO) 2>/dev/null),)
ifneq ($(filter-out help,$(MAKECMDGOALS)),)
$(error Go is missing: install Go 1.25 or newer from https://go.dev/dl, or name yours by GO=...)
endif
endif

# Built, not `go run`: that would add a line to each message and swallow exit codes.
TOOLS     = $(GO) build -o .bin/ ./internal/testenv/withmongo
WITHMONGO = .bin/withmongo
FAULTS    = $(CURDIR)/.bin/faults.jsonl
TEST      = env GO='$(GO)' SKIPS='$(abspath $(SKIPS))' '$(CURDIR)/scripts/test'
MODULES   = . otelmongostore tests/browser bench bench/peers
GOLANGCI  = $(GO) run github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.15.0
GOFILES   = $(shell git ls-files '*.go')

# The race detector needs cgo, that is a C compiler, and one of these systems.
RACE := $(if $(and $(filter 1,$(shell $(GO) env CGO_ENABLED)),$(filter amd64 arm64 ppc64le s390x,$(shell $(GO) env GOARCH))),-race)

# Tests wait for servers as long as they compute.
PARALLEL = $$(( 2 + $$(getconf _NPROCESSORS_ONLN) ))

# The slowest packages start first, so that none is left running alone at the end.
ALL_PKGS = ./tests/store ./outbox ./...

# A run that PKGS or -run narrows stays in the main module.
NARROWED = $(PKGS)$(filter -run%,$(TESTFLAGS))

# Benchmarks measure local processes, even if a Docker engine answers.
bench bench/relay bench/peers bench/peers/slow: export MONGOSTORE_TEST_SERVER ?= uri,path,conda,download

.DEFAULT_GOAL := help
.PHONY: help
help: ## list the targets
	@grep -hE '^[a-z/-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  make %-12s %s\n", $$1, $$2 }'

.PHONY: demo
demo: ## run 1,000 orders on a real server while workers are killed, and check that nothing got lost
	@echo "mongostore: building the demo (the first time this takes minutes)"
	@$(TOOLS) && $(GO) build -o .bin/ ./examples/orders
	@$(WITHMONGO) -only standalone -- .bin/orders $(ARGS)

.PHONY: demo/shop
demo/shop: ## run a shop on the outbox while its processes are killed, and check that each order has its mail and its place in the sums
	@echo "mongostore: building the demo (the first time this takes minutes)"
	@$(TOOLS) && $(GO) build -o .bin/ ./examples/shop
	@$(WITHMONGO) -only replicaset -- .bin/shop $(ARGS)

.PHONY: shell
shell: ## open a shell with a standalone server and a replica set to try things on, which are gone at its end
	@$(TOOLS)
	@$(WITHMONGO) -- sh -c 'echo "standalone:  $$MONGOSTORE_TEST_URI"; echo "replica set: $$MONGOSTORE_TEST_RS_URI"; exec $${SHELL:-sh}'

.PHONY: test
test: ## run the quick suite: every package, and every topic of the contract once
	@echo "mongostore: running the quick suite, which skips the slowest tests; the first result takes a minute or more"
	@$(TOOLS)
	@$(WITHMONGO) -memory -- $(TEST) quick -short -timeout 20m -parallel $(PARALLEL) $(COVERFLAGS) $(TESTFLAGS) $(or $(PKGS),$(ALL_PKGS))
	@$(if $(NARROWED),,$(MAKE) --no-print-directory test/otel RACE=)

.PHONY: test/all
test/all: ## run the full suite under the race detector; needs Python, and Chromium for the browser tests
	@echo "mongostore: building the full suite (the first time this takes minutes), $(if $(RACE),with,without) -race"
	@$(TOOLS)
	@$(WITHMONGO) -memory -- $(TEST) all -timeout 40m -parallel $(PARALLEL) $(RACE) $(TESTFLAGS) $(or $(PKGS),$$($(GO) list -e $(ALL_PKGS) | grep -v /tests/faults))
	@$(if $(NARROWED),,$(MAKE) --no-print-directory test/otel test/browser)

.PHONY: test/otel
test/otel: ## run the tests of the module otelmongostore
	@echo "mongostore: testing the module otelmongostore"
	@$(TOOLS)
	@cd otelmongostore && ../$(WITHMONGO) -only replicaset -memory -- $(TEST) otel $(RACE) $(TESTFLAGS) ./...

.PHONY: test/browser
test/browser: ## visit the monitor with Chromium
	@echo "mongostore: testing the module tests/browser"
	@cd tests/browser && $(TEST) browser $(RACE) $(TESTFLAGS) ./...

.PHONY: test/slowest
test/slowest: ## list the 20 slowest tests of the last quick suite
	@$(GO) -C tools tool gotestsum tool slowest --num 20 --jsonfile ../.bin/quick.json

.PHONY: test/faults
test/faults: ## break servers, connections and processes on purpose for DURATION, and check that nothing is lost
	@echo "mongostore: building the fault suite"
	@rm -f $(FAULTS)
	@MONGOSTORE_TEST_DURATION=$(DURATION) MONGOSTORE_TEST_REPORT=$(FAULTS) $(TEST) faults $(if $(filter 10s,$(DURATION)),-parallel 4 -timeout 20m,-parallel 2 -timeout 8h) $(TESTFLAGS) ./tests/faults

.PHONY: test/mutants
test/mutants: ## break one rule of the stores after the other, and see that the fault suite notices
	@mkdir -p .bin
	@MONGOSTORE_TEST_REPORT=$(FAULTS) $(GO) test -tags mutants -count 1 -v -timeout 30m -run '^TestMutants$$' ./tests/faults

.PHONY: reliability
reliability: ## write the tables of docs/reliability.md from what test/faults and test/mutants have reported
	@$(GO) run ./scripts/faultreport $(FAULTS)

.PHONY: test/long
test/long: ## run test/all, the faults, the mutants and the fuzz targets at full length, for hours
	@MONGOSTORE_TEST_WRITERS=64 MONGOSTORE_TEST_COMMITS=10000 MONGOSTORE_TEST_EXECUTIONS=2000 MONGOSTORE_TEST_STEPS=4000 MONGOSTORE_TEST_DURATION=5m $(MAKE) --no-print-directory test/all
	@$(WITHMONGO) -only replicaset -- $(GO) test -count 1 -v $(RACE) -tags mutants -run TestThePropertyTestNotices ./outbox
	@$(MAKE) --no-print-directory test/faults DURATION=10m TESTFLAGS='$(TESTFLAGS) $(RACE)'
	@$(MAKE) --no-print-directory test/mutants
	@$(MAKE) --no-print-directory fuzz FUZZTIME=1m

.PHONY: cover
cover: ## make test, and fail if it covers less than COVERAGE percent of the root package or of outbox
	@$(MAKE) --no-print-directory test COVERFLAGS='-coverpkg=.,./outbox -coverprofile=$(COVERFILE)'
	@scripts/check-coverage $(COVERFILE) $(COVERAGE)

.PHONY: fuzz
fuzz: ## fuzz each target for FUZZTIME
	@$(TOOLS)
	@$(WITHMONGO) -only standalone -memory -- env GO='$(GO)' scripts/fuzz $(FUZZTIME)

.PHONY: bench
bench: ## measure against raw driver calls, and write bench/results.json; BENCH_SHORT=1: only see that it runs
	@cd bench && $(GO) run .

.PHONY: bench/relay
bench/relay: ## measure the zero RelayConfig: its drain rate, and the commands of eight relays; writes these rows of bench/results.json
	@cd bench && BENCH=relay/default $(GO) run .

.PHONY: bench/peers
bench/peers: ## measure beside river and DBOS for Go on PostgreSQL, and write bench/peers/results.json; BENCH_SHORT=1: only see that it runs
	@echo "mongostore: building the benchmark (the first time this takes minutes)"
	@$(TOOLS) && cd bench/peers && $(GO) build -o ../../.bin/peers .
	@cd bench/peers && ../../$(WITHMONGO) -only standalone -cache 4 -- ../../.bin/peers

.PHONY: bench/peers/slow
bench/peers/slow: ## measure slow handlers in four processes beside river, and write their results and table; BENCH_ROUNDS=1: one round, writes nothing
	@$(TOOLS) && cd bench/peers && $(GO) build -o ../../.bin/peers .
	@cd bench/peers && ../../$(WITHMONGO) -only replicaset -cache 2 -- ../../.bin/peers slow

.PHONY: fmt
fmt: ## format the code
	@gofmt -w $(GOFILES)

.PHONY: fmt/check
fmt/check: ## fail if fmt would change something
	@files=$$(gofmt -l $(GOFILES)) && if [ -n "$$files" ]; then echo "make fmt would change:"; echo "$$files"; exit 1; fi

.PHONY: build
build: ## compile everything, the other modules too
	@$(GO) build ./...
	@cd otelmongostore && $(GO) build ./...
	@cd bench && $(GO) build -o /dev/null .
	@cd bench/peers && $(GO) build -o /dev/null .

.PHONY: vet
vet: ## go vet
	@for module in $(MODULES); do $(GO) -C $$module vet -tags mutants ./... || exit; done

.PHONY: lint
lint: ## golangci-lint; the first time it is compiled, which takes some minutes
	@for module in $(MODULES); do (cd $$module && $(GOLANGCI) run --config '$(CURDIR)/.golangci.yaml' ./...) || exit; done

.PHONY: verify
verify: fmt/check vet lint build cover test/all test/faults fuzz demo demo/shop ## what CI does, except for its passes on MongoDB 8 and in Docker
	@BENCH_SHORT=1 $(MAKE) --no-print-directory bench
