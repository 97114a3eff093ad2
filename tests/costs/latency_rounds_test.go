package costs_test

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// rounds imitates a replica set whose majority is far away. Its proxy holds the replies to majority writes, and releases them
// together at the end of a round. A write that waits for another thus belongs to a later round, and concurrent writes share one.
//
// A majority read sees only the writes of ended rounds. So does a local read, unless a notification was sent in the current
// round. Otherwise a relay's poll could save a round by luck.
type rounds struct {
	proxy *mongotest.Proxy

	mu          sync.Mutex
	length      time.Duration
	ended       int
	end         chan struct{} // closed when the current round ends; nil while no reply is held
	latestWrite bson.Timestamp
	commitPoint bson.Timestamp // latestWrite when the previous round ended
	isNotified  bool
}

const (
	minRoundLength = 25 * time.Millisecond
	maxRoundLength = 500 * time.Millisecond // a claim times out after a second
)

// newRounds returns rounds in which the server's current data is durable.
func newRounds(t *testing.T, server *mongotest.Server) *rounds {
	reply, err := server.Client(t).Database("admin").RunCommand(t.Context(), bson.D{{Key: "ping", Value: 1}}).Raw()
	require.NoError(t, err)
	r := &rounds{proxy: mongotest.NewProxy(t, server.Addr(t)), length: minRoundLength, commitPoint: operationTime(reply)}
	r.latestWrite = r.commitPoint
	r.proxy.ShowHousekeeping(true)
	r.proxy.OnRequest(r.hideHeldWrites)
	r.proxy.OnReply(r.holdMajorityWrite)
	return r
}

func operationTime(reply bson.Raw) (at bson.Timestamp) {
	at.T, at.I, _ = reply.Lookup("operationTime").TimestampOK()
	return at
}

// connect returns the client of another process.
func (r *rounds) connect(t *testing.T) *mongo.Client { return mongotest.Connect(t, r.proxy.URI()) }

func (r *rounds) hideHeldWrites(m *mongotest.Message) mongotest.Action {
	r.mu.Lock()
	defer r.mu.Unlock()
	level, _ := m.Request.Lookup("readConcern", "level").StringValueOK()
	switch {
	case proxy.IsNotifierCommand(m.Request):
		r.isNotified = r.isNotified || m.Command == "aggregate"
	case level == "majority", level == "local" && !r.isNotified:
		return mongotest.ReadAt(m, r.commitPoint)
	}
	return mongotest.Pass
}

func (r *rounds) holdMajorityWrite(m *mongotest.Message) mongotest.Action {
	w, _ := m.Request.Lookup("writeConcern", "w").StringValueOK()
	level, _ := m.Request.Lookup("readConcern", "level").StringValueOK()
	if w != "majority" && level != "linearizable" { // a linearizable read waits for a write of its own
		return mongotest.Pass
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if at := operationTime(m.Reply); at.After(r.latestWrite) {
		r.latestWrite = at
	}
	if r.end == nil {
		r.end = make(chan struct{})
		time.AfterFunc(r.length, r.endRound)
	}
	return mongotest.Hold(r.end)
}

func (r *rounds) endRound() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ended++
	r.commitPoint = r.latestWrite
	r.isNotified = false
	close(r.end)
	r.end = nil
}

// now returns the number of rounds that have ended.
func (r *rounds) now() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ended
}

func (r *rounds) isHoldingAWrite() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.end != nil
}

// count returns the rounds that a path needs. trial returns how many ended while it took the path once.
//
// On a slow machine a write can miss the round that it could have shared, which raises a trial's result. Nothing can lower it. So
// count repeats the trial with longer rounds until the result is at most want.
func (r *rounds) count(want int, trial func() int) (got int) {
	deadline := time.Now().Add(mongotest.Timeout)
	// The length grows slowly, because a store stops waiting for a command that takes twice as long as its latest ones.
	for length := minRoundLength; ; length = min(length+length/4, maxRoundLength) {
		r.awaitQuiet(length)
		r.mu.Lock()
		r.length = length
		r.isNotified = false
		r.mu.Unlock()
		got = trial()
		if got <= want || time.Now().After(deadline) {
			return got
		}
	}
}

// awaitQuiet waits until no write has been held for a while, so that a trial does not meet the last writes of the previous one.
func (r *rounds) awaitQuiet(period time.Duration) {
	for seen := -1; seen != r.now() || r.isHoldingAWrite(); time.Sleep(period) {
		seen = r.now()
	}
}
