package faults_test

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// fixture is a database on which operations run one at a time, each on fresh data. Operations use the proxied
// client; setup and checks use the direct client.
type fixture struct {
	t               *testing.T
	cluster         *mongotest.Cluster
	name            string
	proxy           *mongotest.Proxy
	proxied, direct *mongo.Client
	clock           *mongostoretest.Clock
	onStart         atomic.Pointer[func()] // hook called before a command is sent
	onEnd           atomic.Pointer[func()] // hook called after a reply is read
	aborted         sync.Map               // IDs of transactions for which abortTransaction was sent
}

func newFixture(t *testing.T, cluster *mongotest.Cluster, name string, opts ...*options.ClientOptions) *fixture {
	t.Helper()
	s := &fixture{t: t, cluster: cluster, name: name, proxy: mongotest.NewProxy(t, cluster.Node(0).Addr()), direct: cluster.Client()}
	runHook := func(name string, hook *atomic.Pointer[func()]) {
		if f := hook.Load(); f != nil && name != "endSessions" {
			(*f)()
		}
	}
	monitor := &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if e.CommandName == "abortTransaction" {
				s.aborted.Store(transactionID(e.Command.Lookup("lsid", "id"), e.Command.Lookup("txnNumber")), true)
			}
			runHook(e.CommandName, &s.onStart)
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) { runHook(e.CommandName, &s.onEnd) },
		Failed:    func(_ context.Context, e *event.CommandFailedEvent) { runHook(e.CommandName, &s.onEnd) },
	}
	s.proxied = cluster.Client(append([]*options.ClientOptions{
		mongotest.Through(s.proxy),
		options.Client().SetMonitor(monitor).SetAppName(name),
	}, opts...)...)
	return s
}

// reset empties the database and prepares the data that op needs.
func (s *fixture) reset(op operation) call {
	ctx := context.Background()
	s.clock = mongostoretest.NewClock(time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC))
	names, err := s.db().ListCollectionNames(ctx, bson.D{})
	s.must(err)
	for _, name := range append(op.collections, names...) {
		if op.dropCollections {
			s.must(s.db().Collection(name).Drop(ctx))
			continue
		}
		if !slices.Contains(names, name) {
			s.must(s.db().CreateCollection(ctx, name))
		}
		_, err := s.db().Collection(name).DeleteMany(ctx, bson.D{})
		s.must(err)
	}
	return op.prepare(s)
}

func (s *fixture) db() *mongo.Database { return s.direct.Database(s.name) }

// executions returns a new store, so that no cached state survives from the previous case.
func (s *fixture) executions(client *mongo.Client) *mongostore.Store {
	cfg := mongostore.Config{Database: s.name, Clock: s.clock}
	if client == s.direct {
		cfg.OpTimeout = mongotest.Timeout
	}
	store, err := mongostore.New(client, cfg)
	s.must(err)
	return store
}

func (s *fixture) outbox(client *mongo.Client) *outbox.Store {
	store, err := outbox.New(client, outbox.Config{Database: s.name, Clock: s.clock})
	s.must(err)
	return store
}

// must fails the test and exits the calling goroutine if err is not nil.
func (s *fixture) must(err error) {
	if err != nil {
		s.t.Errorf("%s: %v", s.name, err)
		runtime.Goexit()
	}
}

// volatileFields are excluded from comparisons: they are random, or sequence numbers that may have gaps.
var volatileFields = []string{"token", "commits", "seq", "seq_hi", "head"}

// state returns the database's contents as comparable text.
func (s *fixture) state(op operation) string {
	ctx := context.Background()
	var all strings.Builder
	names, err := s.db().ListCollectionNames(ctx, bson.D{})
	s.must(err)
	slices.Sort(names)
	for _, name := range names {
		if name == "counters" || strings.HasSuffix(name, "bell") || slices.Contains(op.ignored, name) {
			continue // failed calls leave gaps in counters; listeners recreate the notifier's collection
		}
		if op.dropCollections {
			specs, err := s.db().Collection(name).Indexes().ListSpecifications(ctx)
			s.must(err)
			for _, spec := range specs {
				fmt.Fprintf(&all, "%s %s\n", name, spec.Name)
			}
		}
		cur, err := s.db().Collection(name).Find(ctx, bson.D{}, options.Find().SetSort(bson.D{{Key: "_id", Value: 1}}))
		s.must(err)
		var docs []bson.D
		s.must(cur.All(ctx, &docs))
		for _, doc := range docs {
			fmt.Fprintf(&all, "%s %s\n", name, canonicalText(doc, append(op.ignored, volatileFields...)))
		}
	}
	return all.String()
}

// canonicalText formats v with its fields sorted by name, omitting the named fields.
func canonicalText(v any, omit []string) string {
	switch v := v.(type) {
	case bson.D:
		var fields []string
		for _, e := range v {
			if !slices.Contains(omit, e.Key) {
				fields = append(fields, e.Key+": "+canonicalText(e.Value, omit))
			}
		}
		slices.Sort(fields)
		return "{" + strings.Join(fields, ", ") + "}"
	case bson.A:
		var all []string
		for _, e := range v {
			all = append(all, canonicalText(e, omit))
		}
		return "[" + strings.Join(all, ", ") + "]"
	}
	return fmt.Sprint(v)
}

func transactionID(session, number bson.RawValue) string { return session.String() + number.String() }

// openTransactions returns the IDs of the proxied client's open transactions.
func (s *fixture) openTransactions() (open []string) {
	ctx := context.Background()
	cur, err := s.direct.Database("admin").Aggregate(ctx, bson.A{
		bson.D{{Key: "$currentOp", Value: bson.D{{Key: "idleSessions", Value: true}, {Key: "allUsers", Value: true}}}},
		bson.D{{Key: "$match", Value: bson.D{{Key: "appName", Value: s.name}, {Key: "transaction.parameters.autocommit", Value: false}}}},
	})
	s.must(err)
	var docs []bson.Raw
	s.must(cur.All(ctx, &docs))
	for _, doc := range docs {
		open = append(open, transactionID(doc.Lookup("lsid", "id"), doc.Lookup("transaction", "parameters", "txnNumber")))
	}
	return open
}

// call is a prepared operation. It can be invoked again as a retry.
type call func(ctx context.Context) error

// operation is one store method together with its test data.
type operation struct {
	name            string
	prepare         func(s *fixture) call
	definiteErrors  bool     // any error other than ErrUnknownOutcome means that nothing changed
	noRetry         bool     // must not be retried after an unknown outcome
	collections     []string // collections to create beforehand
	ignored         []string // fields and collections that legitimately record earlier attempts
	dropCollections bool     // starts with all collections dropped
	noDuplicates    bool     // the server cannot distinguish a duplicated command from a second call
	erasesToken     bool     // removes the lease token, so a duplicated command gets ErrLeaseLost, as a second call does
}

// runRepairs triggers the outbox's background repairs with an empty claim, so that states are comparable.
func (op operation) runRepairs(s *fixture) {
	if len(op.collections) == 0 {
		return
	}
	_, err := s.outbox(s.direct).Claim(context.Background(), outbox.ClaimOptions{Handlers: []string{"unused"}})
	s.must(err)
}
