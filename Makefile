# `make` lists the targets. Variables, as in `make test PKGS=./outbox`:
#   PKGS       packages to test                      (default: those of the target)
#   TESTFLAGS  extra flags for go test               (e.g. '-run Commit -count 3')
#   SKIPS      file listing the tests that may skip  (default: any test may)
#   FUZZTIME   duration of each fuzz target          (default: 10s)
#   SCENARIO   other tests for test/faults: kills, sharded, flow or limits
#   DURATION   duration of each fault scenario       (default: 10s)
#   RUNS       runs of the scenarios flow and limits (default: 10000)
#   TOPOLOGY   the server of test/race, /all, /core and of the scenarios flow and limits:
#              standalone, or for scenarios sharded  (default: replicaset)
#   HOSTS      long makes test/hosts inject 30 faults, and record the result
#   COVER      1 makes test and test/large record coverage for cover/check
#   COVERAGE   statement coverage that cover needs   (default: 90)
#   SUITE      another benchmark for bench/peers: standalone, members, waits, history, slow or sustained
#   ARGS       arguments for a demo                  (e.g. '-orders 100 -kills 2')
# See tests/README.md#test-servers for how the tests and demos choose a MongoDB server.

GO        ?= go
FUZZTIME  ?= 10s
SCENARIO  ?= default
DURATION  ?= 10s
RUNS      ?= 10000
TOPOLOGY  ?= replicaset
COVERAGE  ?= 90

ifeq ($(shell command -v $(GO) 2>/dev/null),)
ifneq ($(filter-out help,$(MAKECMDGOALS)),)
$(error Go not found: install Go 1.27.5 or newer from https://go.dev/dl, or set GO to its path)
endif
endif

# Debug information takes a sixth of the time that compiling this module needs. Stack traces and profiles work without it.
NO_DWARF = -gcflags=github.com/execstore/mongostore/...=-dwarf=false
export GOFLAGS := $(NO_DWARF) $(filter-out $(NO_DWARF),$(shell $(GO) env GOFLAGS 2>/dev/null))

# Tools are built because `go run` adds a line to error output and hides exit codes.
TOOLS     = $(GO) build -o .bin/ ./internal/testenv/withmongo ./scripts/rerun
WITHMONGO = .bin/withmongo
TEST      = env GO='$(GO)' SKIPS='$(abspath $(SKIPS))' '$(CURDIR)/scripts/test'
MODULES   = . otelmongostore tests/browser tests/values bench bench/peers
GOLANGCI  = $(GO) run github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.16.0
GOFILES   = $(shell git ls-files '*.go')

# The race detector needs cgo (a C compiler) and one of these architectures.
RACE := $(if $(and $(filter 1,$(shell $(GO) env CGO_ENABLED)),$(filter amd64 arm64 ppc64le s390x,$(shell $(GO) env GOARCH))),-race)

# The number of tests that one package of make test runs at once. It is the same on every machine, because each running test needs
# its own database, and tests/budget counts those.
PARALLEL = 6

# The number of packages that run at once. The tests are limited by the CPU, so two extra packages suffice to keep the cores busy.
PROGRAMS = $$(( 2 + $$(getconf _NPROCESSORS_ONLN) ))

# The slowest packages start first, so that none is left running alone at the end. Three packages have their own targets.
list_packages = $$($(GO) list -e ./flow ./tests/store ./outbox ./cmd/mongostore ./monitor ./... | grep -Ev '/tests/(faults|ordermodel|sharded)$$' | grep -E $(1))
OTHER_PATTERN = '/(examples|scripts|internal/testenv|tests/(compat|docs|flowmodel|interop|mutation|scripts))(/|$$)'
QUICK_PKGS    = $(call list_packages,-v $(OTHER_PATTERN))
OTHER_PKGS    = $(call list_packages,$(OTHER_PATTERN))
ALL_PKGS      = $(call list_packages,.)

# The packages that implement the concurrent parts of the stores and of flow. test/all checks the others too.
RACE_PKGS = ./flow ./tests/store ./tests/costs ./outbox . ./internal/runs/limits $(addprefix ./internal/base/,batch mongox) \
	$(addprefix ./internal/storage/,runner notify sequence readahead scanbound)

# $(call rerun,PREFIX,EARLIER,NAME,FLAGS) runs the tests that logged PREFIX in the run EARLIER.
rerun = .bin/rerun $(1) .bin/$(2).json .bin/$(3).json $(TEST) $(3) $(4)

# A command that begins with DEFER_ELECTIONS skips the tests with several replica set members, and $(call run_elections,NAME,FLAGS)
# then runs those of the run NAME one at a time.
DEFER_ELECTIONS = env MONGOSTORE_TEST_DEFER_ELECTIONS=1
run_elections   = $(call rerun,elections:,$(1),$(1)-elections,-p 1 -parallel 1 $(2))

# $(call cover_flags,NAME) records the coverage of the run NAME.
cover_flags = $(if $(COVER),-coverpkg=$(COVERED) -coverprofile=.bin/$(1).out)
COVERED     = .,./outbox,./flow,./internal/runs/runlog

# The part of test/sharded that .ci/run full runs: contract topics and other tests whose commands differ most behind a router.
SHARDED_CONTRACT = Commit|Conflict|MovedIDs|Leases|Claims|Relay|Transactions|Outcome|OutcomeReplicated|StaleReads|Targeting
SHARDED_FLOW     = TestWorkflowContinuesOnAnotherEngine|TestLostReply.*|TestRetention.*|TestLimitOrdersRuns.*|TestLimitHolds.*
SHARDED_OUTBOX   = TestAppend|TestClaim|TestRequeue|TestRepair|TestOrderBehindARouter|TestTakeover|TestTransactionalHandlers

# The core tests, which test/core and test/driver run: those that depend most on the server's version or on the driver's.
CORE_TESTS = TestContract/^(Standalone|ReplicaSet)$$/(Commit|Conflict|Load|Claims|Timers|Transactions|^Outcome$$|^OutcomeReplicated$$) \
	TestNothingIsAcknowledged TestWriteConcernMatchesTopology TestWriteWhenHelloIsLost WriteOnlyUser \
	^TestAppend$$ ^TestClaim$$ ^TestFinish$$ ^TestTransaction$$ ^TestTransactionalHandlers$$ ^TestServerErrorsInATransaction$$ \
	TestWorkflowContinues ^TestLostReply TestCheckpointQueryCost TestLimitQueryCost TestTransactionKeepsOnly TestSignalsBeforeDuring \
	TestWaitTimesOut TestChildOutlives ClaimsANamedRun AtABoundedCost TestTallyCounts TestSchedulesReport

# Non-empty if PKGS or TESTFLAGS changes which tests run. The budget and the other modules are then skipped.
NARROWED = $(PKGS)$(filter -run% -skip% -short% -count%,$(TESTFLAGS))

# Benchmarks use local mongod processes, even if Docker is available.
bench bench/peers: export MONGOSTORE_TEST_SERVER ?= uri,path,conda,download

.DEFAULT_GOAL := help
.NOTPARALLEL: # test/large reads the results of test, and every suite fills all cores

## Everyday

.PHONY: help
help: ## list the targets
	@awk -F ':.*## ' '/^## / { printf "\n%s:\n", substr($$0, 4) } /^[-a-z\/]+:.*## / { printf "  make %-20s %s\n", $$1, $$2 }' Makefile

.PHONY: demo
demo: ## run 1,000 orders on a real server while killing workers, and check that none is lost
	@echo "mongostore: building the demo (the first build takes minutes)"
	@$(TOOLS) && $(GO) build -o .bin/ ./examples/orders
	@$(WITHMONGO) -only standalone -- .bin/orders $(ARGS)

.PHONY: test
test: ## run the quick suite: the ordinary path of each feature of the library, the command and the monitor
	@echo "mongostore: running the quick suite; the first result takes a minute or more"
	@$(TOOLS)
	@$(WITHMONGO) -memory -budget $(if $(NARROWED),/dev/null,tests/budget) -- $(TEST) quick -short -timeout 20m \
		-p $(PROGRAMS) -parallel $(PARALLEL) $(call cover_flags,quick) $(TESTFLAGS) $(or $(PKGS),$(QUICK_PKGS))
	@$(if $(NARROWED),,cp .bin/quick.json .bin/quick-complete.json)

.PHONY: fmt
fmt: ## format the code
	@gofmt -w $(GOFILES)

.PHONY: lint
lint: ## run golangci-lint (the first run compiles it, which takes minutes)
	@for module in $(MODULES); do (cd $$module && $(GOLANGCI) run --config '$(CURDIR)/.golangci.yaml' $(LINTFLAGS) ./...) || exit; done

.PHONY: vet
vet: ## run go vet on every module; GOOS and GOARCH select another system
	@for module in $(MODULES); do $(GO) -C $$module vet -tags mutants ./... || exit; done

.PHONY: shell
shell: ## open a shell with a temporary standalone server and replica set
	@$(TOOLS)
	@$(WITHMONGO) -interactive -- sh -c 'echo "standalone:  $$MONGOSTORE_TEST_URI"; echo "replica set: $$MONGOSTORE_TEST_RS_URI"; \
		export MONGOSTORE_URI="$$MONGOSTORE_TEST_RS_URI"; exec $${SHELL:-sh}'

## More demos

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

## More tests; .github/CONTRIBUTING.md says which to run for a change

# Fewer tests run at once than in make test, because large tests that share a core come close to their timeouts.
.PHONY: test/large
test/large: .bin/quick-complete.json ## run all tests that make test skips or runs at a smaller size
	@$(TOOLS)
	@$(GO) list -f '"Package":"{{.ImportPath}}"' $(or $(PKGS),./...) >.bin/packages.txt
	@grep -F -f .bin/packages.txt .bin/quick-complete.json >.bin/quick-selected.json
	@$(WITHMONGO) -memory -- $(DEFER_ELECTIONS) \
		$(call rerun,-short:,quick-selected,large,-timeout 60m -parallel 4 $(call cover_flags,large) $(TESTFLAGS))
	@$(WITHMONGO) -memory -- $(call run_elections,large,$(TESTFLAGS))

# An outdated list would omit a new large test.
.bin/quick-complete.json: $(shell find . -name '*_test.go')
	@$(MAKE) --no-print-directory test PKGS= TESTFLAGS=

.PHONY: test/other
test/other: ## run the model test, and test the examples, the docs, compatibility, harel and the test tools; needs Python and the git history
	@$(TOOLS)
	@$(WITHMONGO) -memory -- $(DEFER_ELECTIONS) $(TEST) other -timeout 30m -p $(PROGRAMS) -parallel 4 $(TESTFLAGS) $(or $(PKGS),$(OTHER_PKGS))
	@$(call run_elections,other,$(TESTFLAGS))

.PHONY: test/race
test/race: ## run the quick tests of the concurrent packages under the race detector, on a replica set; needs a C compiler
	@$(TOOLS)
	@MONGOSTORE_TEST_TOPOLOGY=$(TOPOLOGY) $(WITHMONGO) -memory -- $(TEST) race -race -short -timeout 30m -parallel 4 $(TESTFLAGS) $(or $(PKGS),$(RACE_PKGS))

.PHONY: test/all
test/all: ## repeat test, test/large, /other, /otel, /browser and /values under the race detector, on a replica set
	@echo "mongostore: building the full suite (the first build takes minutes), $(if $(RACE),with,without) -race"
	@$(TOOLS)
	@MONGOSTORE_TEST_TOPOLOGY=$(TOPOLOGY) $(WITHMONGO) -memory -- $(DEFER_ELECTIONS) \
		$(TEST) all -timeout 40m -parallel 4 $(RACE) $(TESTFLAGS) $(or $(PKGS),$(ALL_PKGS))
	@MONGOSTORE_TEST_TOPOLOGY=$(TOPOLOGY) $(WITHMONGO) -memory -- $(call run_elections,all,$(RACE) $(TESTFLAGS))
	@$(if $(NARROWED),,$(MAKE) --no-print-directory test/otel test/browser test/values TESTFLAGS='$(RACE) $(TESTFLAGS)')

.PHONY: test/core
test/core: ## run the tests that depend most on the version of the server or of the driver
	@$(TOOLS)
	@$(WITHMONGO) -memory -- $(TEST) core-internals -short $(TESTFLAGS) ./internal/base/mongox ./internal/base/codec
	@MONGOSTORE_TEST_TOPOLOGY=$(TOPOLOGY) $(WITHMONGO) -memory -- $(TEST) core -timeout 20m -parallel $(PARALLEL) \
		-run "$$(echo '$(CORE_TESTS)' | tr ' ' '|')" \
		$(TESTFLAGS) ./tests/store ./outbox ./flow ./tests/costs ./internal/base/mongox ./internal/runs/runquery

.PHONY: test/sharded test/sharded/quick
test/sharded test/sharded/quick: export MONGOSTORE_TEST_SERVER ?= uri,path,conda,download
test/sharded: ## run the store contract, the outbox and flow suites and the tests of shard failures on clusters, mostly of two shards and two routers
	@echo "mongostore: testing on sharded clusters (the first build takes minutes)"
	@$(TOOLS)
	@$(WITHMONGO) -only sharded -memory -- $(TEST) sharded-contract -timeout 30m -parallel 6 -run TestContract $(TESTFLAGS) ./tests/store
	@$(WITHMONGO) -only sharded -memory -- $(TEST) sharded-outbox -p 1 -timeout 30m -parallel 6 $(TESTFLAGS) ./outbox ./flow ./internal/runs/runquery
	@$(WITHMONGO) -only sharded -memory -- $(DEFER_ELECTIONS) $(TEST) sharded -p 1 -timeout 30m -parallel 4 $(TESTFLAGS) ./tests/sharded ./examples/orders
	@$(call run_elections,sharded,$(TESTFLAGS))

test/sharded/quick: ## run the part of test/sharded whose commands differ most behind a router
	@$(TOOLS)
	@$(WITHMONGO) -only sharded -memory -- $(TEST) sharded-suites -short -p 1 -timeout 20m -parallel 6 -run 'TestContract/Sharded/^($(SHARDED_CONTRACT))$$|^($(SHARDED_OUTBOX)|$(SHARDED_FLOW))$$' ./tests/store ./outbox ./flow
	@$(DEFER_ELECTIONS) $(TEST) sharded -short -timeout 20m -parallel 6 ./tests/sharded
	@$(call run_elections,sharded,-short)

# One search at a time, because the largest needs 6 GB of memory.
.PHONY: test/order
test/order: ## check a model of the order of an outbox key's events exhaustively; needs spin and a C compiler
	@$(TEST) order -timeout 60m -parallel 1 $(TESTFLAGS) ./tests/ordermodel

.PHONY: test/otel
test/otel: ## test the otelmongostore module
	@echo "mongostore: testing the module otelmongostore"
	@$(TOOLS)
	@cd otelmongostore && ../$(WITHMONGO) -only replicaset -memory -- $(TEST) otel $(TESTFLAGS) ./...

.PHONY: test/values
test/values: ## send Go values, including third-party types, on every path through the library
	@echo "mongostore: testing the module tests/values"
	@$(TOOLS)
	@cd tests/values && ../../$(WITHMONGO) -only replicaset -memory -- $(TEST) values -parallel $(PARALLEL) $(TESTFLAGS) ./...

.PHONY: test/alerts
test/alerts: ## check and test the Prometheus rules of otelmongostore; needs promtool
	@promtool check rules otelmongostore/alerts.yml
	@promtool test rules otelmongostore/alerts_test.yml

.PHONY: test/browser
test/browser: ## test the monitor and the agent example's page in Chromium, also behind nginx
	@echo "mongostore: testing the module tests/browser"
	@cd tests/browser && $(TEST) browser $(TESTFLAGS) ./...

.PHONY: test/bench
test/bench: ## test the benchmark's code, and that the published figures match its results
	@$(GO) -C bench test -count 1 ./... # the test cache would miss changes to the pages, which are outside the module
	@$(GO) -C bench/peers test -count 1 ./...

.PHONY: test/install
test/install: ## install the library, the command and otelmongostore from the last commit as a user would, and run them
	@$(TOOLS)
	@$(WITHMONGO) -only standalone -memory -- env GO='$(GO)' scripts/with-local-origin HEAD '$(CURDIR)/scripts/check-install'

.PHONY: test/driver
test/driver: ## run test/core with the newest driver, which go mod tidy selects for users; go.mod stays unchanged
	@mkdir -p .bin && cp go.mod .bin/driver.mod && cp go.sum .bin/driver.sum
	@$(GO) get -modfile .bin/driver.mod go.mongodb.org/mongo-driver/v2/mongo@latest
	@echo "mongostore: testing with $$($(GO) list -modfile .bin/driver.mod -m go.mongodb.org/mongo-driver/v2)"
	@$(MAKE) --no-print-directory test/core TOPOLOGY=standalone TESTFLAGS='-modfile .bin/driver.mod $(TESTFLAGS)'

.PHONY: cover cover/check
cover: ## run test and test/large, and fail if coverage of the root package, outbox or flow is below COVERAGE percent
	@$(MAKE) --no-print-directory test test/large cover/check COVER=1

cover/check:
	@scripts/check-coverage $(COVERAGE) .bin/quick.out .bin/large.out

.PHONY: fuzz
fuzz: ## fuzz each target for FUZZTIME
	@$(TOOLS)
	@$(WITHMONGO) -only standalone -memory -- env GO='$(GO)' scripts/fuzz $(FUZZTIME)

.PHONY: fmt/check
fmt/check: ## fail if any file needs formatting
	@files=$$(gofmt -l $(GOFILES)) && if [ -n "$$files" ]; then echo "make fmt would change:"; echo "$$files"; exit 1; fi

## Faults, and the figures in docs/reliability.md

# The variables and the tests of each SCENARIO.
FAULT_ENV_kills   = MONGOSTORE_TEST_TOPOLOGY=replicaset
FAULT_ENV_sharded = MONGOSTORE_TEST_SHARDED_FAULTS=1
FAULT_ENV_flow    = MONGOSTORE_TEST_FLOW_RUNS=$(RUNS) MONGOSTORE_TEST_FLOW_TOPOLOGY=$(TOPOLOGY)
FAULT_ENV_limits  = MONGOSTORE_TEST_LIMITS_RUNS=$(RUNS) MONGOSTORE_TEST_FLOW_TOPOLOGY=$(TOPOLOGY)
FAULT_TESTS_default = ./tests/faults
FAULT_TESTS_kills   = -run 'TestContract/ReplicaSet$$/RelayProcesses/LoseNothingWhenKilled|TestBusProcessesThatAreKilled' ./tests/store ./outbox
FAULT_TESTS_sharded = -run '^TestShardedCluster$$' ./tests/faults
FAULT_TESTS_flow    = -run '^TestFlowSurvivesKills$$' ./tests/faults
FAULT_TESTS_limits  = -run '^TestLimitsSurviveKills$$' ./tests/faults

# A report replaces the last one of its scenario, unless the manual shows both variants.
FAULT_VARIANT_sharded = $(MONGOSTORE_TEST_VERSION)
FAULT_VARIANT_flow    = $(TOPOLOGY)
FAULT_VARIANT_limits  = $(TOPOLOGY)

.PHONY: test/faults
test/faults: REPORT = $(CURDIR)/.bin/faults-$(SCENARIO)$(FAULT_VARIANT_$(SCENARIO):%=-%).jsonl
test/faults: FAULT_ENV = $(FAULT_ENV_$(SCENARIO)) MONGOSTORE_TEST_DURATION=$(DURATION) MONGOSTORE_TEST_REPORT=$(REPORT)
test/faults: IS_ORDINARY = $(filter default-10s,$(SCENARIO)-$(DURATION))
test/faults: FAULT_FLAGS = -timeout $(if $(IS_ORDINARY),20m,8h) $(TESTFLAGS)
test/faults: ## inject server, network and process faults, and check that nothing is lost; see SCENARIO and DURATION
	@$(if $(FAULT_TESTS_$(SCENARIO)),,$(error SCENARIO must be kills, sharded, flow or limits))
	@echo "mongostore: building the fault suite"
	@$(TOOLS) && rm -f $(REPORT)
	@$(FAULT_ENV) $(DEFER_ELECTIONS) $(TEST) faults -parallel $(if $(IS_ORDINARY),4,2) $(FAULT_TESTS_$(SCENARIO)) $(FAULT_FLAGS)
	@$(FAULT_ENV) $(call run_elections,faults,$(FAULT_FLAGS))

.PHONY: test/hosts
test/hosts: REPORT = $(if $(filter long,$(HOSTS)),$(CURDIR)/.bin/faults-hosts.jsonl)
test/hosts: ## run sagas with default settings on seven hosts under partitions and kills, and time the recovery; needs Linux, root and nft
	@mkdir -p .bin && rm -f $(REPORT)
	@MONGOSTORE_TEST_HOSTS=$(or $(HOSTS),default) MONGOSTORE_TEST_REPORT=$(REPORT) \
		$(TEST) hosts -timeout 90m -run '^TestAcrossHosts$$' $(TESTFLAGS) ./tests/faults

.PHONY: test/hosts/bugs
test/hosts/bugs: ## check that test/hosts detects write concern 1 and random idempotency keys
	@MONGOSTORE_TEST_HOSTS=default $(TEST) hosts-bugs -timeout 30m -run '^TestHostsScenarioDetectsBugs$$' $(TESTFLAGS) ./tests/faults

.PHONY: test/mutants
test/mutants: REPORT = $(CURDIR)/.bin/faults-mutants.jsonl
test/mutants: ## inject bugs one at a time, and check that a test detects each
	@$(TOOLS) && rm -f $(REPORT)
	@MONGOSTORE_TEST_REPORT=$(REPORT) $(WITHMONGO) -memory -- $(GO) test -tags mutants -count 1 -v -timeout 60m -run '^TestMutants$$' $(TESTFLAGS) ./tests/faults

.PHONY: reliability
reliability: ## run all recorded fault tests, and regenerate their figures in the manual and the README; needs what test/hosts needs
	@rm -f .bin/faults-*.jsonl
	@$(MAKE) --no-print-directory test/hosts HOSTS=long SKIPS=/dev/null
	@for scenario in default kills sharded flow limits; do $(MAKE) --no-print-directory test/faults SCENARIO=$$scenario || exit; done
	@MONGOSTORE_TEST_VERSION=8.0.23 MONGOSTORE_TEST_SERVER=conda $(MAKE) --no-print-directory test/faults SCENARIO=sharded
	@$(MAKE) --no-print-directory test/mutants
	@$(GO) run ./scripts/faultreport .bin/faults-*.jsonl

## Benchmarks

.PHONY: bench
bench: ## benchmark on a replica set, and write bench/results.json; see bench/README.md for the settings
	@$(TOOLS) && GO='$(GO)' scripts/build-bench bench .bin/bench
	@cd bench && ../$(WITHMONGO) -only replicaset -cache 4 $(if $(BENCH_SHORT),-memory) -- ../.bin/bench

# The suite "members" starts its own replica set.
PEERS_SERVER = ../../$(WITHMONGO) -only $(or $(filter standalone,$(SUITE)),replicaset) -cache $(if $(filter slow,$(SUITE)),2,4) \
	$(if $(BENCH_SHORT),-memory) --

.PHONY: bench/peers
bench/peers: ## benchmark against river and DBOS on PostgreSQL, and write bench/peers/results.json; see bench/README.md for SUITE
	@echo "mongostore: building the benchmark (the first build takes minutes)"
	@$(TOOLS) && GO='$(GO)' scripts/build-bench bench/peers .bin/peers
	@cd bench/peers && $(if $(filter members,$(SUITE)),,$(PEERS_SERVER)) ../../.bin/peers $(SUITE)

.PHONY: bench/pages
bench/pages: ## regenerate the tables in docs/performance.md, docs/benchmarks.md and the README from the results of the benchmarks
	@$(GO) -C bench run . pages
