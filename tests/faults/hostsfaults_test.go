package faults_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/netns"
)

// hostsFault is a kind of fault. It begins while the bank holds a call of one of its services, which it takes in turn. A fault of a
// worker hits the one that made the call. A pause or a partition lasts until another worker has repeated the call, or an order has
// finished on a new primary. A host that is cut off still reaches the bank.
type hostsFault struct {
	name     string
	services []string
	inject   func(*hostsScenario, *heldCall) (ended time.Time)
}

const rollbackFault, killInChargeFault = "worker and primary cut off", "worker killed in a charge"

var (
	heldInOrders   = []string{chargeService, refundService, shipService}
	heldEverywhere = []string{shipService, sharedHandler, chargeService, refundService}
)

// hostsFaults is in the order of the report.
var hostsFaults = []hostsFault{
	{"primary killed", heldEverywhere, (*hostsScenario).killPrimary},
	{"primary paused", heldEverywhere, (*hostsScenario).pausePrimary},
	{"primary cut off", heldEverywhere, (*hostsScenario).cutOffPrimary},
	{rollbackFault, heldInOrders, (*hostsScenario).cutOffWorkerAndPrimary},
	{"worker cut off", heldEverywhere, (*hostsScenario).cutOffWorker},
	{"worker paused", heldInOrders, (*hostsScenario).pauseWorker},
	{killInChargeFault, []string{chargeService}, (*hostsScenario).killWorker},
	{"worker killed in a refund", []string{refundService}, (*hostsScenario).killWorker},
	{"connections forgotten", heldEverywhere, (*hostsScenario).forgetConnections},
}

// killPrimary ends with the kill, so that the recovery includes the election.
func (s *hostsScenario) killPrimary(held *heldCall) time.Time {
	old := s.primary()
	require.NoError(s.t, s.members[old].Kill())
	ended := time.Now()
	s.await("an election", func() bool { return s.findPrimary(old) >= 0 })
	held.released.open()
	ctx, cancel := context.WithTimeout(s.t.Context(), mongotest.Timeout)
	defer cancel()
	require.NoError(s.t, s.members[old].Restart(ctx))
	return ended
}

func (s *hostsScenario) pausePrimary(*heldCall) time.Time {
	old := s.primary()
	require.NoError(s.t, s.members[old].Pause())
	s.awaitFailover(old)
	require.NoError(s.t, s.members[old].Resume())
	return time.Now()
}

func (s *hostsScenario) cutOffPrimary(*heldCall) time.Time {
	old := s.primary()
	s.network.Partition(s.memberHosts[old])
	s.awaitFailover(old)
	s.network.Heal()
	return time.Now()
}

// awaitFailover shows that the clients find the new primary although the old one stays silent.
func (s *hostsScenario) awaitFailover(old int) {
	began := time.Now()
	s.await("an election", func() bool { return s.findPrimary(old) >= 0 })
	s.await("an order on the new primary", func() bool { return s.load.hasFinishedOrderSince(began) })
}

// cutOffWorkerAndPrimary lets the worker start runs that only the old primary stores, and checks that they are rolled back.
func (s *hostsScenario) cutOffWorkerAndPrimary(held *heldCall) time.Time {
	old, worker := s.primary(), s.workerOf(held)
	rollbacks := s.countRollbacks(old)
	direct, err := mongo.Connect(options.Client().ApplyURI(s.server.URI()).SetHosts([]string{s.members[old].Addr()}).SetDirect(true))
	require.NoError(s.t, err)
	defer func() { _ = direct.Disconnect(s.t.Context()) }()

	s.network.Partition(s.memberHosts[old], s.workerHosts[worker])
	var ids []string
	for i := range 5 {
		ids = append(ids, fmt.Sprint("unreplicated ", len(s.unreplicated)+i))
		fmt.Fprintln(s.workers[worker].Stdin, ids[i])
	}
	s.unreplicated = append(s.unreplicated, ids...)
	s.awaitFailover(old)
	var stored []string
	runs := direct.Database(shopDatabase).Collection("flow_executions")
	require.NoError(s.t, runs.Distinct(s.t.Context(), "_id", bson.M{"_id": bson.M{"$in": ids}}).Decode(&stored))
	s.storedByOldPrimary = append(s.storedByOldPrimary, stored...)
	s.awaitTakeover(held)
	s.network.Heal()
	ended := time.Now()
	held.released.open()
	s.await("a rollback", func() bool { return s.countRollbacks(old) > rollbacks })
	return ended
}

func (s *hostsScenario) countRollbacks(member int) int {
	log, err := s.members[member].Log()
	require.NoError(s.t, err)
	return strings.Count(log, `"Rollback complete"`)
}

func (s *hostsScenario) cutOffWorker(held *heldCall) time.Time {
	s.network.Partition(s.workerHosts[s.workerOf(held)])
	s.awaitTakeover(held)
	s.network.Heal()
	return time.Now()
}

func (s *hostsScenario) pauseWorker(held *heldCall) time.Time {
	worker, began := s.workers[s.workerOf(held)], time.Now()
	worker.Pause()
	s.awaitTakeover(held)
	worker.Resume()
	ended := time.Now()
	// The process may begin a step before it notices that its leases have expired.
	s.stalls[worker.PID] = append(s.stalls[worker.PID], span{began.UnixNano(), ended.Add(time.Second).UnixNano()})
	return ended
}

// killWorker ends with the kill, so that the recovery includes the wait for the worker's leases.
func (s *hostsScenario) killWorker(held *heldCall) time.Time {
	i, ended := s.workerOf(held), time.Now()
	s.workers[i].Kill()
	s.journal.endAttemptsOf(s.workers[i].PID, ended)
	s.startWorker(i)
	s.awaitTakeover(held)
	return ended
}

// forgetConnections also shows that the fault has an effect, which no election or takeover does here.
func (s *hostsScenario) forgetConnections(held *heldCall) time.Time {
	s.network.Forget(append([]*netns.Host{s.webHost}, s.workerHosts...), s.memberHosts)
	ended := time.Now()
	held.released.open()
	s.await("a write of the plain driver to hang", func() bool {
		return slices.ContainsFunc(s.load.snapshot(), func(c timedCall) bool {
			return c.Work == rawWork && c.ended.IsZero() && time.Since(c.began) > slowAfter
		})
	})
	return ended
}

func (s *hostsScenario) awaitTakeover(held *heldCall) {
	mongotest.Receive(s.t, held.repeated.opened, "another worker to repeat the held call")
}

func (s *hostsScenario) workerOf(held *heldCall) int {
	return slices.IndexFunc(s.workerHosts, func(h *netns.Host) bool { return h.IP == held.caller })
}

func (s *hostsScenario) primary() (member int) {
	s.await("a primary", func() bool { member = s.findPrimary(-1); return member >= 0 })
	return member
}

// findPrimary returns the index of the primary, or -1.
func (s *hostsScenario) findPrimary(except int) int {
	for i, p := range s.members {
		if i != except && mongod.IsWritable(s.t.Context(), p.URI()) {
			return i
		}
	}
	return -1
}
