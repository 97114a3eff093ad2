# `make` lists the targets. Variables, as in `make test PKGS=./outbox`:
#   PKGS       packages to test                      (default: all)
#   TESTFLAGS  extra flags for go test               (e.g. '-run Commit -count 3')
#   SKIPS      file listing the tests that may skip  (default: any test may)
#   FUZZTIME   duration of each fuzz target          (default: 10s)
#   DURATION   duration of each fault scenario       (default: 10s)
#   RUNS       runs of test/faults/flow and /limits  (default: 10000)
#   TOPOLOGY   their server: standalone or sharded   (default: replicaset)
#   COVERAGE   statement coverage that cover needs   (default: 90)
#   ARGS       arguments for a demo                  (e.g. '-orders 100 -kills 2')
# See tests/README.md#test-servers for how the tests and demos choose a MongoDB server.

GO        ?= go
FUZZTIME  ?= 10s
DURATION  ?= 10s
RUNS      ?= 10000
TOPOLOGY  ?= replicaset
COVERAGE  ?= 90
COVERFILE ?= cover.out

ifeq ($(shell command -v $(GO) 2>/dev/null),)
ifneq ($(filter-out help,$(MAKECMDGOALS)),)
$(error Go not found: install Go 1.25 or newer from https://go.dev/dl, or set GO to its path)
endif
endif

# Tools are built because `go run` adds a line to error output and hides exit codes.
TOOLS     = $(GO) build -o .bin/ ./internal/testenv/withmongo
WITHMONGO = .bin/withmongo
FAULTS    = $(CURDIR)/.bin/faults.jsonl
TEST      = env GO='$(GO)' SKIPS='$(abspath $(SKIPS))' '$(CURDIR)/scripts/test'
MODULES   = . otelmongostore tests/browser bench bench/peers
GOLANGCI  = $(GO) run github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.15.0
GOFILES   = $(shell git ls-files '*.go')

# The limit on line length applies to the lines that were written after this commit.
LINE_LIMIT_SINCE = d315a74

# The race detector needs cgo (a C compiler) and one of these architectures.
RACE := $(if $(and $(filter 1,$(shell $(GO) env CGO_ENABLED)),$(filter amd64 arm64 ppc64le s390x,$(shell $(GO) env GOARCH))),-race)

# Tests spend about half their time waiting for servers, so run more of them than there are cores. Under the race
# detector they wait less.
PARALLEL      = $$(( 4 + $$(getconf _NPROCESSORS_ONLN) ))
PARALLEL_RACE = $$(( 2 + $$(getconf _NPROCESSORS_ONLN) ))

# The number of test programs that run at once. The extra ones use the time in which others only wait for a timeout.
PROGRAMS = $$(( 2 + $$(getconf _NPROCESSORS_ONLN) ))

# The slowest packages start first, so that none is left running alone at the end.
ALL_PKGS = $$($(GO) list -e ./tests/store ./outbox ./flow ./... | grep -v /tests/sharded)

# The part of test/sharded that CI runs: contract topics and other tests whose commands differ most behind a router.
SHARDED_CONTRACT = Commit|Conflict|Leases|Claims|Relay|Transactions|Outcome|Targeting
SHARDED_FLOW     = TestWorkflowContinuesOnAnotherEngine|TestLostReply.*|TestRetention.*|TestLimitOrdersRuns.*|TestLimitHolds.*
SHARDED_OUTBOX   = TestAppend|TestClaim|TestRequeue|TestRepair|TestTakeover|TestTransactionalHandlers

# The tests that test/role leaves out. They change or list the catalog themselves, or expect the command to list it.
ROLE_SKIPS_COMMAND = TestSetupReplacesAnUncappedBell|TestSetupOfQueue|TestSetupLeavesTheSettings|TestDoctorOnQueue|TestDoctorOmitsChecks|TestMissingCollectionSuggestsPrefix
ROLE_SKIPS_DOCTOR  = TestDoctorReportsProblems/(different_keys|collation|not_capped)
ROLE_SKIPS_FLOW    = TestTransactionKeepsOnlyWrites|TestDatabaseErrorIsNeverReturned|TestEncryptingCodecLeaves|TestChildRunsInItsOwnQueue|TestMissingRunIsNotFound

# The tests of test/driver: those that depend most on the driver's errors, sessions, timeouts and unexported fields.
DRIVER_CONTRACT = Commit|Conflict|Load|Claims|Transactions|Outcome
DRIVER_TESTS    = TestAppend|TestTransactionalHandlers|TestWorkflowContinuesOnAnotherEngine|TestLostReply.*

# The tests of test/core: those whose commands, query plans or server errors can differ between MongoDB versions.
CORE_CONTRACT = Commit|Load|Claims|Timers
CORE_STORE    = TestNothingIsAcknowledged|TestWriteConcernMatchesTopology|TestWriteWhenHelloIsLost|WriteOnlyUser|TestWorkflowContinues
CORE_OUTBOX   = ^(TestAppend|TestClaim|TestFinish|TestTransaction|TestTransactionalHandlers|TestServerErrorsInATransaction)$$
CORE_FLOW     = TestCheckpointQueryCost|TestLimitQueryCost|TestTransactionKeepsOnly|TestSignalsBeforeDuring|TestWaitTimesOut|TestChildOutlives
CORE_RUNS     = AtABoundedCost|TestTallyCounts|TestSchedulesReport

# Non-empty if PKGS or -run selects a subset of the tests; the other modules are then skipped.
NARROWED = $(PKGS)$(filter -run%,$(TESTFLAGS))

# Benchmarks use local mongod processes, even if Docker is available.
bench bench/peers bench/peers/members bench/peers/slow: export MONGOSTORE_TEST_SERVER ?= uri,path,conda,download

.DEFAULT_GOAL := help
.PHONY: help
help: ## list the targets
	@grep -hE '^[a-z/-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "  make %-12s %s\n", $$1, $$2 }'

.PHONY: demo
demo: ## run 1,000 orders on a real server while killing workers, and check that none is lost
	@echo "mongostore: building the demo (the first build takes minutes)"
	@$(TOOLS) && $(GO) build -o .bin/ ./examples/orders
	@$(WITHMONGO) -only standalone -- .bin/orders $(ARGS)

.PHONY: demo/monitor
demo/monitor: ## run the demo with the monitor, and keep it open until Ctrl-C
	@$(MAKE) --no-print-directory demo ARGS='-monitor $(ARGS)'

.PHONY: demo/shop
demo/shop: ## run a shop on the outbox while killing its processes, and check that every order is emailed and counted
	@echo "mongostore: building the demo (the first build takes minutes)"
	@$(TOOLS) && $(GO) build -o .bin/ ./examples/shop
	@$(WITHMONGO) -only replicaset -- .bin/shop $(ARGS)

.PHONY: demo/agent
demo/agent: ## run an AI-agent service on package flow while killing its processes, and check its effects and its limits
	@echo "mongostore: building the demo (the first build takes minutes)"
	@$(TOOLS) && $(GO) build -o .bin/agent ./examples/agent && $(GO) build -o .bin/agent-demo ./examples/agent/demo
	@$(WITHMONGO) -only standalone -- .bin/agent-demo -service .bin/agent $(ARGS)

.PHONY: demo/sharded
demo/sharded: export MONGOSTORE_TEST_SERVER ?= path,conda,download
demo/sharded: ## run the orders demo on a sharded cluster while chunks move and a shard is killed
	@echo "mongostore: building the demo (the first build takes minutes)"
	@$(GO) build -o .bin/ ./examples/orders
	@.bin/orders -sharded -orders 300 -kills 6 $(ARGS)

.PHONY: shell
shell: ## open a shell with a temporary standalone server and replica set
	@$(TOOLS)
	@$(WITHMONGO) -interactive -- sh -c 'echo "standalone:  $$MONGOSTORE_TEST_URI"; echo "replica set: $$MONGOSTORE_TEST_RS_URI"; \
		export MONGOSTORE_URI="$$MONGOSTORE_TEST_RS_URI"; exec $${SHELL:-sh}'

.PHONY: test
test: ## run the quick suite: every package, and each contract topic once
	@echo "mongostore: running the quick suite, which skips the slowest tests; the first result takes a minute or more"
	@$(TOOLS)
	@$(WITHMONGO) -memory -- $(TEST) quick -short -timeout 20m -p $(PROGRAMS) -parallel $(PARALLEL) $(COVERFLAGS) $(TESTFLAGS) $(or $(PKGS),$(ALL_PKGS))
	@$(if $(NARROWED),,$(MAKE) --no-print-directory test/otel RACE=)

.PHONY: test/all
test/all: ## run the full suite under the race detector; needs Python, and Chromium for the browser tests
	@echo "mongostore: building the full suite (the first build takes minutes), $(if $(RACE),with,without) -race"
	@$(TOOLS)
	@$(WITHMONGO) -memory -- $(TEST) all -timeout 40m -parallel $(PARALLEL_RACE) $(RACE) $(TESTFLAGS) $(or $(PKGS),$$(printf '%s\n' $(ALL_PKGS) | grep -v /tests/faults))
	@$(if $(NARROWED),,$(MAKE) --no-print-directory test/otel test/browser)

.PHONY: test/core
test/core: ## run the tests of the stores and flow that depend most on the server's version; CI runs them on MongoDB 8
	@$(TOOLS)
	@$(WITHMONGO) -memory -- $(TEST) core -timeout 20m -parallel $(PARALLEL) -run '$(CORE_STORE)|$(CORE_OUTBOX)|$(CORE_FLOW)|$(CORE_RUNS)|TestContract/^(Standalone|ReplicaSet)$$/($(CORE_CONTRACT))' \
		$(TESTFLAGS) ./tests/store ./outbox ./flow ./tests/commands ./internal/mongox ./internal/runquery

.PHONY: test/sharded test/sharded/quick
test/sharded test/sharded/quick: export MONGOSTORE_TEST_SERVER ?= uri,path,conda,download
test/sharded: ## run the store contract, the outbox and flow suites and the tests of shard failures on clusters, mostly of two shards and two routers
	@echo "mongostore: testing on sharded clusters (the first build takes minutes)"
	@$(TOOLS)
	@$(WITHMONGO) -only sharded -memory -- $(TEST) sharded-contract -timeout 30m -parallel 6 -run TestContract $(TESTFLAGS) ./tests/store
	@$(WITHMONGO) -only sharded -memory -- $(TEST) sharded-outbox -p 1 -timeout 30m -parallel 6 $(TESTFLAGS) ./outbox ./flow ./internal/runquery
	@$(WITHMONGO) -only sharded -memory -- $(TEST) sharded -p 1 -timeout 30m -parallel 4 $(TESTFLAGS) ./tests/sharded ./examples/orders

test/sharded/quick: ## run the part of test/sharded that CI runs
	@$(TOOLS)
	@$(WITHMONGO) -only sharded -memory -- $(TEST) sharded-suites -short -p 1 -timeout 20m -parallel 6 -run 'TestContract/Sharded/^($(SHARDED_CONTRACT))$$|^($(SHARDED_OUTBOX)|$(SHARDED_FLOW))$$' ./tests/store ./outbox ./flow
	@$(TEST) sharded -short -timeout 20m -parallel 6 ./tests/sharded

.PHONY: test/large
test/large: ## run the tests of workflows with the largest values and long histories, which are too slow for the race detector
	@$(TOOLS)
	@$(WITHMONGO) -only replicaset -memory -- $(TEST) large -timeout 20m -parallel 2 -run 'Largest|TestTraffic|TestOpTimeoutApplies|TestPackedRun' $(TESTFLAGS) ./flow ./monitor

.PHONY: test/otel
test/otel: ## test the otelmongostore module
	@echo "mongostore: testing the module otelmongostore"
	@$(TOOLS)
	@cd otelmongostore && ../$(WITHMONGO) -only replicaset -memory -- $(TEST) otel $(RACE) $(TESTFLAGS) ./...

.PHONY: test/alerts
test/alerts: ## test the Prometheus rules of otelmongostore; needs promtool
	@promtool test rules otelmongostore/alerts_test.yml

.PHONY: test/browser
test/browser: ## test the monitor and the agent example's page in Chromium
	@echo "mongostore: testing the module tests/browser"
	@cd tests/browser && $(TEST) browser $(RACE) $(TESTFLAGS) ./...

.PHONY: test/bench
test/bench: ## test the benchmark's code, and that the published figures match its results
	@$(GO) -C bench test -count 1 ./... # the test cache would miss changes to the pages, which are outside the module

.PHONY: test/install
test/install: ## install the library, the command and otelmongostore from the last commit as a user would, and run them
	@$(TOOLS)
	@$(WITHMONGO) -only standalone -memory -- env GO='$(GO)' scripts/with-local-origin HEAD '$(CURDIR)/scripts/check-install'

.PHONY: test/role
test/role: ## run the quick tests of the command, the monitor and flow as a user with the actions in docs/reference.md#privileges
	@MONGOSTORE_TEST_ROLE=1 $(TEST) role -short -p 1 -timeout 30m -parallel $(PARALLEL) -skip '$(ROLE_SKIPS_COMMAND)|$(ROLE_SKIPS_DOCTOR)|$(ROLE_SKIPS_FLOW)' $(TESTFLAGS) $(or $(PKGS),./cmd/mongostore ./monitor ./flow)

.PHONY: test/driver
test/driver: ## run core tests with the newest driver, which go mod tidy selects for users; go.mod stays unchanged
	@$(TOOLS) && cp go.mod .bin/driver.mod && cp go.sum .bin/driver.sum
	@$(GO) get -modfile .bin/driver.mod go.mongodb.org/mongo-driver/v2/mongo@latest
	@echo "mongostore: testing with $$($(GO) list -modfile .bin/driver.mod -m go.mongodb.org/mongo-driver/v2)"
	@$(WITHMONGO) -memory -- sh -c "$(TEST) driver-internals -modfile .bin/driver.mod -short ./internal/mongox ./internal/codec && \
		$(TEST) driver -modfile .bin/driver.mod -short -parallel 6 -run 'TestContract/.*/^($(DRIVER_CONTRACT))\$$|^($(DRIVER_TESTS))\$$' ./tests/store ./outbox ./flow"

.PHONY: test/slowest
test/slowest: ## list the 20 slowest tests of the last quick suite
	@$(GO) -C tools tool gotestsum tool slowest --num 20 --jsonfile ../.bin/quick.json

.PHONY: test/faults
test/faults: ## inject server, network and process faults for DURATION, and check that nothing is lost
	@echo "mongostore: building the fault suite"
	@rm -f $(FAULTS)
	@MONGOSTORE_TEST_DURATION=$(DURATION) MONGOSTORE_TEST_REPORT=$(FAULTS) $(TEST) faults $(if $(filter 10s,$(DURATION)),-parallel 4 -timeout 20m,-parallel 2 -timeout 8h) $(TESTFLAGS) ./tests/faults

.PHONY: test/faults/sharded
test/faults/sharded: REPORT = $(CURDIR)/.bin/faults-sharded-$(or $(MONGOSTORE_TEST_VERSION),default).jsonl
test/faults/sharded: ## move chunks, kill shards and routers and shard a live store for DURATION each, and check that nothing is lost
	@echo "mongostore: building the fault suite"
	@rm -f $(REPORT)
	@MONGOSTORE_TEST_SHARDED_FAULTS=1 MONGOSTORE_TEST_DURATION=$(DURATION) MONGOSTORE_TEST_REPORT=$(REPORT) $(TEST) faults-sharded -timeout 8h -run '^TestShardedCluster$$' $(TESTFLAGS) ./tests/faults

.PHONY: test/faults/flow
test/faults/flow: REPORT = $(CURDIR)/.bin/faults-flow-$(TOPOLOGY).jsonl
test/faults/flow: ## execute RUNS workflows while killing workers and the server, and check that no step has two results
	@mkdir -p .bin && rm -f $(REPORT)
	@MONGOSTORE_TEST_FLOW_RUNS=$(RUNS) MONGOSTORE_TEST_FLOW_TOPOLOGY=$(TOPOLOGY) MONGOSTORE_TEST_REPORT=$(REPORT) $(GO) test -count 1 -v -timeout 8h -run '^TestFlowSurvivesKills$$' $(TESTFLAGS) ./tests/faults

.PHONY: test/faults/limits
test/faults/limits: REPORT = $(CURDIR)/.bin/faults-limits-$(TOPOLOGY).jsonl
test/faults/limits: ## execute RUNS workflows with tickets while killing workers and the primary, and check that no quota is exceeded
	@mkdir -p .bin && rm -f $(REPORT)
	@MONGOSTORE_TEST_LIMITS_RUNS=$(RUNS) MONGOSTORE_TEST_FLOW_TOPOLOGY=$(TOPOLOGY) MONGOSTORE_TEST_REPORT=$(REPORT) $(GO) test -count 1 -v -timeout 8h -run '^TestLimitsSurviveKills$$' $(TESTFLAGS) ./tests/faults

.PHONY: test/kills
test/kills: ## run the tests of test/all that kill relay and bus processes, and record their results
	@mkdir -p .bin
	@MONGOSTORE_TEST_REPORT=$(FAULTS) $(GO) test -count 1 -timeout 30m -run 'TestContract/ReplicaSet$$/RelayProcesses/LoseNothingWhenKilled|TestBusProcessesThatAreKilled' ./tests/store ./outbox

.PHONY: test/mutants
test/mutants: ## inject bugs one at a time, and check that a test detects each
	@mkdir -p .bin
	@MONGOSTORE_TEST_REPORT=$(FAULTS) $(GO) test -tags mutants -count 1 -v -timeout 30m -run '^TestMutants$$' $(TESTFLAGS) ./tests/faults

.PHONY: reliability
reliability: ## regenerate the tables in docs/reliability.md and tests/README.md for which test/faults*, test/kills and test/mutants left results
	@$(GO) run ./scripts/faultreport $(wildcard $(FAULTS) .bin/faults-*.jsonl)

.PHONY: test/long
test/long: ## run test/all, test/faults, test/mutants and fuzz at full length (takes hours)
	@MONGOSTORE_TEST_WRITERS=64 MONGOSTORE_TEST_COMMITS=10000 MONGOSTORE_TEST_EXECUTIONS=2000 MONGOSTORE_TEST_STEPS=4000 MONGOSTORE_TEST_DURATION=5m $(MAKE) --no-print-directory test/all
	@$(WITHMONGO) -only replicaset -- $(GO) test -count 1 -v $(RACE) -tags mutants -run TestPropertyTestDetectsMutants ./outbox
	@$(MAKE) --no-print-directory test/faults DURATION=10m TESTFLAGS='$(TESTFLAGS) $(RACE)'
	@$(MAKE) --no-print-directory test/mutants
	@$(MAKE) --no-print-directory fuzz FUZZTIME=1m

.PHONY: cover
cover: ## run make test, and fail if coverage of the root package, outbox or flow is below COVERAGE percent
	@$(MAKE) --no-print-directory test COVERFLAGS='-coverpkg=.,./outbox,./flow -coverprofile=$(COVERFILE)'
	@scripts/check-coverage $(COVERFILE) $(COVERAGE)

.PHONY: fuzz
fuzz: ## fuzz each target for FUZZTIME
	@$(TOOLS)
	@$(WITHMONGO) -only standalone -memory -- env GO='$(GO)' scripts/fuzz $(FUZZTIME)

.PHONY: bench
bench: ## benchmark on a replica set and write bench/results.json; BENCH_BASE=revision also measures that revision, BENCH_SHORT=1 runs a smoke test
	@$(TOOLS) && GO='$(GO)' scripts/build-bench bench .bin/bench
	@cd bench && ../$(WITHMONGO) -only replicaset -cache 4 $(if $(BENCH_SHORT),-memory) -- ../.bin/bench

.PHONY: bench/peers
bench/peers: ## benchmark against river and DBOS for Go on PostgreSQL and write bench/peers/results.json; takes BENCH_BASE and BENCH_SHORT too
	@echo "mongostore: building the benchmark (the first build takes minutes)"
	@$(TOOLS) && GO='$(GO)' scripts/build-bench bench/peers .bin/peers
	@cd bench/peers && ../../$(WITHMONGO) -only replicaset -cache 4 -- ../../.bin/peers

.PHONY: bench/peers/members
bench/peers/members: ## benchmark lone workflows and latency on three members that are 1 ms apart, and write the results and table
	@mkdir -p .bin && GO='$(GO)' scripts/build-bench bench/peers .bin/peers
	@cd bench/peers && ../../.bin/peers members

.PHONY: bench/peers/slow
bench/peers/slow: ## benchmark slow handlers in four processes against river and write the results and table; BENCH_ROUNDS=1 runs one round and writes nothing
	@$(TOOLS) && GO='$(GO)' scripts/build-bench bench/peers .bin/peers
	@cd bench/peers && ../../$(WITHMONGO) -only replicaset -cache 2 -- ../../.bin/peers slow

.PHONY: bench/pages
bench/pages: ## regenerate the tables in docs/performance.md and the README from the results of the benchmarks
	@$(GO) -C bench run . pages

.PHONY: fmt
fmt: ## format the code
	@gofmt -w $(GOFILES)

.PHONY: fmt/check
fmt/check: ## fail if any file needs formatting
	@files=$$(gofmt -l $(GOFILES)) && if [ -n "$$files" ]; then echo "make fmt would change:"; echo "$$files"; exit 1; fi

.PHONY: build
build: ## compile all modules
	@$(GO) build ./...
	@cd otelmongostore && $(GO) build ./...
	@cd bench && $(GO) build -o /dev/null .
	@cd bench/peers && $(GO) build -o /dev/null .

.PHONY: vet
vet: ## run go vet
	@for module in $(MODULES); do $(GO) -C $$module vet -tags mutants ./... || exit; done

.PHONY: lint
lint: ## run golangci-lint (the first run compiles it, which takes minutes)
	@for module in $(MODULES); do (cd $$module && $(GOLANGCI) run --config '$(CURDIR)/.golangci.yaml' $(LINTFLAGS) ./... && \
		$(GOLANGCI) run --config '$(CURDIR)/.golangci.yaml' $(LINTFLAGS) --enable-only lll --new-from-rev $(LINE_LIMIT_SINCE) ./...) || exit; done

.PHONY: verify
verify: fmt/check vet lint cover test/all test/large test/install test/driver test/sharded/quick test/faults test/bench demo demo/agent ## run the CI checks on one MongoDB version, without Docker or promtool
	@BENCH_SHORT=1 $(MAKE) --no-print-directory bench
