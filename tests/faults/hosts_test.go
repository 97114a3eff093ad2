package faults_test

import (
	"context"
	"encoding/json"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/netns"
)

const (
	envHostsSize   = "MONGOSTORE_TEST_HOSTS"        // "default" or "long"; make test/hosts sets it
	envHostsFault  = "MONGOSTORE_TEST_HOSTS_FAULT"  // if set, the name of the only kind of fault
	envHostsBug    = "MONGOSTORE_TEST_HOSTS_BUG"    // a mistake in the application, which the test must detect
	envHostsURI    = "MONGOSTORE_TEST_HOSTS_URI"    // if set, this process is a worker or the web process
	envHostsWorker = "MONGOSTORE_TEST_HOSTS_WORKER" // the worker's index

	writeConcernBug, randomKeysBug = "write concern 1", "random idempotency keys"

	hostsTest                    = "TestAcrossHosts"
	longRunFaults, longRunOrders = 30, 2000
)

// TestAcrossHosts runs an application with default settings on seven hosts, and injects faults that no proxy can imitate.
// docs/reliability.md#across-hosts has the results, and tests/README.md#the-hosts-scenario says how to run it.
func TestAcrossHosts(t *testing.T) {
	if uri := os.Getenv(envHostsURI); uri != "" {
		if worker, err := strconv.Atoi(os.Getenv(envHostsWorker)); err == nil {
			log.Fatal("worker: ", runShopWorker(uri, worker))
		}
		log.Fatal("web process: ", runWeb(uri))
	}
	if !netns.IsIsolated() {
		requireHosts(t)
		_, err := netns.Isolate(t, hostsTest, t.Output())
		require.NoError(t, err)
		return
	}
	faults, minOrders := planHostsFaults(t)
	s := startHostsScenario(t)
	for _, fault := range faults {
		s.inject(fault)
	}
	for s.countOrders() < minOrders {
		time.Sleep(time.Second)
	}
	s.check()
}

// TestHostsScenarioDetectsBugs proves the checks. Each bug must cause the violation that it is known for.
func TestHostsScenarioDetectsBugs(t *testing.T) {
	requireHosts(t)
	for _, c := range []struct {
		bug, fault string
		symptoms   []string
	}{
		{writeConcernBug, rollbackFault, []string{`was acknowledged, and then rolled back`, `was rolled back, but has the effects \{charge:1`}},
		{randomKeysBug, killInChargeFault, []string{`has the effects \{charge:2`}},
	} {
		t.Run(c.bug, func(t *testing.T) {
			out, err := netns.Isolate(t, hostsTest, io.Discard,
				envHostsSize+"=default", envHostsBug+"="+c.bug, envHostsFault+"="+c.fault, mongotest.EnvReport+"=")
			require.Error(t, err, "%s", out)
			for _, symptom := range c.symptoms {
				found := regexp.MustCompile(".*" + symptom + ".*").FindString(out)
				require.NotEmpty(t, found, "no line matches %s:\n%s", symptom, out)
				t.Log(strings.TrimSpace(found))
			}
		})
	}
}

func requireHosts(t *testing.T) {
	t.Helper()
	if os.Getenv(envHostsSize) == "" {
		t.Skip("make test/hosts runs the test")
	}
	require.Contains(t, []string{"default", "long"}, os.Getenv(envHostsSize), envHostsSize)
	netns.Require(t)
	mongotest.RequireMongod(t) // installs it while the network is still reachable
}

// planHostsFaults returns rounds that have each kind of fault once, in random order.
func planHostsFaults(t *testing.T) (plan []hostsFault, minOrders int) {
	only := os.Getenv(envHostsFault)
	round := slices.DeleteFunc(slices.Clone(hostsFaults), func(f hostsFault) bool { return only != "" && f.name != only })
	require.NotEmpty(t, round, "%s names no fault", envHostsFault)
	faults, rnd := len(round), rand.New(rand.NewPCG(mongotest.Seed(t), 0))
	if os.Getenv(envHostsSize) == "long" {
		faults, minOrders = longRunFaults, longRunOrders
	}
	for len(plan) < faults {
		rnd.Shuffle(len(round), func(i, j int) { round[i], round[j] = round[j], round[i] })
		plan = append(plan, round...)
	}
	return plan[:faults], minOrders
}

// hostsScenario is the state of the isolated test. Only the test's goroutine injects faults.
type hostsScenario struct {
	t       *testing.T
	began   time.Time
	network *netns.Network
	bank    *bank
	load    *hostsLoad
	checker *shop // has the root user

	memberHosts, workerHosts []*netns.Host
	webHost                  *netns.Host
	server                   *mongotest.Server
	members                  []*mongod.Process
	workers                  [shopWorkers]*mongotest.Child
	web                      *mongotest.Child
	uri                      string // of the application's user

	journal  *flowJournal
	outcomes sync.Map       // by the ID of the operation
	stalls   map[int][]span // by PID

	unreplicated, storedByOldPrimary []string // the orders of workers that were cut off with the primary
	record                           *hostsRecord
}

func startHostsScenario(t *testing.T) *hostsScenario {
	s := &hostsScenario{t: t, began: time.Now(), network: netns.New(t), journal: newFlowJournal(), stalls: map[int][]span{}}
	s.record = newHostsRecord()
	t.Cleanup(func() { // also after a fatal error, so that the failure cannot go unpublished
		s.record.Seconds, s.record.Failed = time.Since(s.began).Seconds(), t.Failed()
		mongotest.Report(t, s.record)
	})
	for range shopWorkers {
		s.memberHosts, s.workerHosts = append(s.memberHosts, s.network.AddHost()), append(s.workerHosts, s.network.AddHost())
	}
	s.webHost, s.bank = s.network.AddHost(), startBank(t)
	s.server, s.members = mongotest.StartOnHosts(t, s.memberHosts)
	s.setUpDatabase()

	s.web = s.startProcess(s.webHost)
	firstTick := s.bank.holdNext(tickService, false)
	firstTick.released.open()
	for i := range s.workers {
		s.startWorker(i)
	}
	mongotest.Receive(t, firstTick.arrived.opened, "the first scheduled run")
	origin, err := strconv.ParseInt(firstTick.subject, 10, 64)
	require.NoError(t, err)
	s.load = startHostsLoad(s, time.Unix(origin, 0))
	s.awaitRecovery("the start", time.Now())
	return s
}

func (s *hostsScenario) setUpDatabase() {
	t, ctx := s.t, s.t.Context()
	var err error
	s.checker, err = openShop(s.server.URI(), -1)
	require.NoError(t, err)
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		_ = s.checker.db.Client().Disconnect(ctx) // fails if a fatal error has left the set without a primary
	})
	s.record.Server = serverVersion(t, s.checker.db.Client())
	require.NoError(t, s.checker.store.Setup(ctx))
	require.NoError(t, s.checker.engine.Setup(ctx))
	require.NoError(t, s.checker.events.Setup(ctx))
	own := []string{tallyCollection, rawCollection}
	for _, name := range own {
		require.NoError(t, s.checker.db.CreateCollection(ctx, name))
	}
	_, err = s.checker.queue.Start(ctx, queueID, 0)
	require.NoError(t, err)
	role := mongotest.DocumentedRole(t)
	s.uri = s.server.UserURI(t, shopDatabase, slices.Concat(role.Executions, role.Outbox, role.Flow, own), role.Actions)
}

func (s *hostsScenario) startWorker(i int) {
	s.workers[i] = s.startProcess(s.workerHosts[i], envHostsWorker+"="+strconv.Itoa(i))
}

func (s *hostsScenario) startProcess(host *netns.Host, env ...string) *mongotest.Child {
	p := &mongotest.Child{Command: slices.Concat(host.Enter, []string{os.Args[0], "-test.run", "^" + hostsTest + "$"})}
	p.Start(s.t, s.readEvents, append(env, envHostsURI+"="+s.uri)...)
	return p
}

func (s *hostsScenario) readEvents(stdout io.Reader) {
	for events := json.NewDecoder(stdout); events.More(); {
		var e flowEvent
		if err := events.Decode(&e); err != nil {
			s.t.Errorf("reading the events of a process: %v", err)
			return
		}
		if e.Timed != nil {
			s.journal.add(e)
		} else {
			s.outcomes.Store(e.Run, e.Value)
		}
	}
}

// outcome returns the result that a process has reported for an operation, or "" if there is none yet.
func (s *hostsScenario) outcome(id string) string {
	value, _ := s.outcomes.Load(id)
	text, _ := value.(string)
	return text
}

func (s *hostsScenario) countOrders() int {
	return len(slices.DeleteFunc(s.load.snapshot(), func(c timedCall) bool { return !c.isOrder() }))
}

// inject injects one fault while the bank holds a call, and waits until all work is normal. The bank applies half of the held calls
// before the fault and half after it, because the caller cannot tell those cases apart.
func (s *hostsScenario) inject(fault hostsFault) {
	for _, p := range s.members {
		s.await("a member to rejoin", func() bool {
			hello, err := mongod.RunHello(s.t.Context(), p.URI())
			return err == nil && (hello.Writable || hello.Secondary)
		})
	}
	r := s.record.fault(fault.name)
	held := s.bank.holdNext(fault.services[r.Count%len(fault.services)], s.record.countFaults()%2 == 1)
	defer held.released.open()
	mongotest.Receive(s.t, held.arrived.opened, "a call of the bank")
	began := time.Now()
	ended := fault.inject(s, held)
	held.released.open()
	r.add(ended.Sub(began), s.awaitRecovery(fault.name, ended), s.bank.callsSince(began))
	s.t.Logf("%4.0f s: fault %d, %s during %v, lasted %.0f s; repeated: %v", time.Since(s.began).Seconds(), s.record.countFaults(),
		fault.name, held.effect, ended.Sub(began).Seconds(), repeatedEffects(s.bank.callsSince(began)))
}

// awaitRecovery returns the recovery time of each kind of work, and fails the test if one exceeds recoveryLimit.
func (s *hostsScenario) awaitRecovery(fault string, ended time.Time) (times map[string]time.Duration) {
	for areFinal := false; !areFinal; time.Sleep(pollInterval) {
		now := time.Now()
		times, areFinal = recoveryTimes(s.load.snapshot(), ended, now)
		var haveAllWorked bool
		times[allWorkers], haveAllWorked = s.timeUntilAllWork(ended, now)
		if areFinal = areFinal && haveAllWorked; !areFinal && now.Sub(ended) > recoveryLimit*3/2 {
			s.t.Errorf("after %s, the test has stopped waiting for %q", fault, s.load.abandonSlowCalls())
			break
		}
	}
	for work, d := range times {
		if times[work] = d.Round(pollInterval); d > recoveryLimit {
			s.t.Errorf("after %s, %q was not normal for %v", fault, work, times[work])
		}
	}
	s.t.Logf("recovery after %s: %v", fault, times)
	return times
}

// timeUntilAllWork returns the time until each worker has executed a step, since the others would hide an engine that hangs.
func (s *hostsScenario) timeUntilAllWork(since, now time.Time) (d time.Duration, isFinal bool) {
	callers := map[string]bool{}
	for _, call := range s.bank.callsSince(since) {
		if !call.isHandler {
			callers[call.caller] = true
		}
		if len(callers) == shopWorkers {
			return call.at.Sub(since), true
		}
	}
	return now.Sub(since), false
}

// await polls rarely, because most conditions open a connection.
func (s *hostsScenario) await(subject string, isDone func() bool) {
	s.t.Helper()
	for deadline := time.Now().Add(mongotest.Timeout); !isDone(); time.Sleep(5 * pollInterval) {
		require.False(s.t, time.Now().After(deadline), "timed out waiting for %s", subject)
	}
}
