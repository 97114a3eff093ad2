package mongostore

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const (
	smallBatch = 3
	largeBatch = 16 // the fewest executions that are matched by commit ID

	// The forms of an update statement, as statementForms reports them.
	byCommit  = "by commit ID"
	byEntries = "by entries"
	byIDOnly  = "by ID only"
)

var backlogStart = time.Unix(1_800_000_000, 0).UTC()

// backlog is a store with a stopped clock and some due executions.
type backlog struct {
	t          *testing.T
	size       int
	store      *Store // the store under test, whose commands are recorded
	other      *Store // another process
	executions *mongo.Collection
	sent       mongotest.Commands
	elapsed    atomic.Int64
	afterRead  func() // called after each query of store for due executions, before the write that leases them
}

func (b *backlog) Now() time.Time { return backlogStart.Add(time.Duration(b.elapsed.Load())) }

func (b *backlog) advance(d time.Duration) { b.elapsed.Add(int64(d)) }

type carriedKey struct{}

func newBacklog(t *testing.T, size int) *backlog {
	return newBacklogIn(t, size, func(tb testing.TB) (*mongo.Client, string) {
		return mongotest.Standalone(tb).IndexedDatabase(tb, "backlog", func(client *mongo.Client, database string) {
			s, err := New(client, Config{Database: database, OpTimeout: mongotest.Timeout})
			require.NoError(tb, err)
			require.NoError(tb, s.Setup(tb.Context()))
		})
	})
}

func newBacklogIn(t *testing.T, size int, openDatabase func(testing.TB) (*mongo.Client, string)) *backlog {
	server := mongotest.Standalone(t)
	client, database := openDatabase(t)
	b := &backlog{t: t, size: size, executions: client.Database(database).Collection("executions")}
	cfg := Config{Database: database, Clock: b, OpTimeout: mongotest.Timeout, Carry: func(ctx context.Context) map[string]string {
		metadata, _ := ctx.Value(carriedKey{}).(map[string]string)
		return metadata
	}}
	var err error
	b.other, err = New(client, cfg)
	require.NoError(t, err)
	b.store, err = New(server.Client(t, options.Client().SetMonitor(b.monitor())), cfg)
	require.NoError(t, err)
	adminQueries{b.store}.ExtendClaimTimeout() // on a slow machine, a claim would time out and send other commands
	adminQueries{b.other}.ExtendClaimTimeout()
	return b
}

func (b *backlog) monitor() *event.CommandMonitor {
	monitor := b.sent.Monitor()
	monitor.Succeeded = func(_ context.Context, e *event.CommandSucceededEvent) {
		first, _ := e.Reply.Lookup("cursor", "firstBatch", "0").DocumentOK()
		if b.afterRead != nil && !first.Lookup("due_at").IsZero() && first.Lookup("claimed").IsZero() {
			b.afterRead()
		}
	}
	return monitor
}

// forBothBatchSizes runs test with a batch that is too small to match by commit ID, and with one that is not.
func forBothBatchSizes(t *testing.T, name string, test func(t *testing.T, b *backlog)) {
	for _, size := range []int{smallBatch, largeBatch} {
		t.Run(fmt.Sprintf("%s/%d", name, size), func(t *testing.T) {
			t.Parallel()
			test(t, newBacklog(t, size))
		})
	}
}

// form returns the form of statement that this batch gets, if a large batch gets the given one.
func (b *backlog) form(ifLarge string) string {
	if ifLarge == byCommit && b.size < largeBatch {
		return byEntries
	}
	return ifLarge
}

func backlogID(i int) string { return fmt.Sprintf("x-%02d", i) }

// dueTime differs between executions, and orders them in the queue.
func dueTime(i int) time.Time { return backlogStart.Add(time.Duration(i-100) * time.Second) }

func arm(path string, at time.Time) Changes {
	return Changes{Timers: []TimerOp{{Path: path, FireAt: at}}}
}

func cancelTimer(path string) Changes { return Changes{Timers: []TimerOp{{Path: path, Cancel: true}}} }

func singleTimer(i int) Changes { return arm("Wait", dueTime(i)) }

func singleEvent(int) Changes { return Changes{Emits: []Emit{{Event: 1}}} }

func timerAndLaterTimer(i int) Changes {
	return Changes{Timers: []TimerOp{{Path: "Wait", FireAt: dueTime(i)}, {Path: "Later", FireAt: backlogStart.Add(time.Hour)}}}
}

func (b *backlog) fill(ctx context.Context, changes func(i int) Changes) {
	for i := range b.size {
		_, err := b.other.Commit(ctx, &fuzzExecution{Header: Header{ID: backlogID(i)}}, changes(i))
		require.NoError(b.t, err)
	}
}

func commitChanges(ctx context.Context, s *Store, id string, changes Changes) error {
	var exe fuzzExecution
	if err := s.Load(ctx, id, &exe); err != nil {
		return err
	}
	_, err := s.Commit(ctx, &exe, changes)
	return err
}

// commitToFirst commits to the first execution from another process.
func (b *backlog) commitToFirst(changes Changes) {
	require.NoError(b.t, commitChanges(b.t.Context(), b.other, backlogID(0), changes))
}

func (b *backlog) editFirst(operator, field string, value any) {
	_, err := b.executions.UpdateByID(b.t.Context(), backlogID(0), bson.M{operator: bson.M{field: value}})
	require.NoError(b.t, err)
}

func (b *backlog) doc(i int) bson.Raw {
	doc, err := b.executions.FindOne(b.t.Context(), document.ByID(backlogID(i))).Raw()
	require.NoError(b.t, err)
	return doc
}

// pending returns the entries that execution i holds, due or not, without a lease token.
func (b *backlog) pending(i int) []Entry {
	l, _ := b.other.newLease(backlogID(i), nil, document.Lease{}, b.other.documentRules.ReadPending(b.doc(i), document.Seconds(backlogStart.AddDate(1, 0, 0))))
	return l.entries()
}

func (b *backlog) claim() []*Lease {
	b.sent.Reset()
	leases, err := b.store.Claim(b.t.Context(), ClaimOptions{Limit: b.size})
	require.NoError(b.t, err)
	return leases
}

// statementForms returns how each update statement sent since the last reset selects its executions.
func (b *backlog) statementForms() (forms []string) {
	for _, command := range b.sent.Commands() {
		updates, _ := command.Body.Lookup("updates").ArrayOK()
		statements, _ := updates.Values()
		for _, statement := range statements {
			switch filter := statement.Document().Lookup("q").Document(); {
			case !filter.Lookup("$or", "0", "version").IsZero():
				forms = append(forms, byCommit)
			case !filter.Lookup("$expr").IsZero() || !filter.Lookup("outbox.0").IsZero():
				forms = append(forms, byEntries)
			default:
				forms = append(forms, byIDOnly)
			}
		}
	}
	return forms
}

// deliveryState holds the fields that finishing a lease may change.
type deliveryState struct {
	Timers  map[string]float64
	Carried map[string]bson.Raw `bson:"timers_carried"`
	TimerAt *float64            `bson:"timer_at"`
	DueAt   *float64            `bson:"due_at"`
	DeadAt  *float64            `bson:"dead_at"`
	Lease   bson.Raw
	Outbox  []struct{ Event string }
	Dead    []struct{ Kind, Path string }
}

func (b *backlog) states() (states []deliveryState) {
	cursor, err := b.executions.Find(b.t.Context(), bson.D{}, options.Find().SetSort(document.OnlyID))
	require.NoError(b.t, err)
	require.NoError(b.t, cursor.All(b.t.Context(), &states))
	for i := range states {
		if len(states[i].Carried) == 0 { // readers treat an empty field like a missing one
			states[i].Carried = nil
		}
	}
	return states
}

// completion is a scenario in which the leases of a backlog are claimed, delivered and completed.
type completion struct {
	changes func(i int) Changes
	carried map[string]string
	prepare func(b *backlog)                                   // before the claim
	handle  func(ctx context.Context, s *Store, t Timer) error // the handler of timers
	meddle  func(b *backlog, first Entry)                      // after the deliveries; first has no lease token
}

func (c completion) start(b *backlog) (first Entry) {
	b.fill(context.WithValue(b.t.Context(), carriedKey{}, c.carried), c.changes)
	if c.prepare != nil {
		c.prepare(b)
	}
	return b.pending(0)[0]
}

// runWithRelay lets a relay deliver the backlog, and sends its completions as one batch. It returns the forms
// of the statements sent for that batch, and the resulting documents.
func (c completion) runWithRelay(b *backlog) (forms []string, states []deliveryState) {
	first := c.start(b)
	relay, err := b.store.NewRelay(Handlers{
		Outbox: func(context.Context, OutboxEntry) error { return nil },
		Spawn:  func(context.Context, SpawnEntry) error { return nil },
		Timer: func(ctx context.Context, timer Timer) error {
			if c.carried != nil {
				assert.Equal(b.t, c.carried, timer.Carried())
			}
			if c.handle != nil {
				assert.NoError(b.t, c.handle(ctx, b.store, timer))
			}
			return nil
		},
	}, RelayConfig{Workers: b.size, Batch: b.size})
	require.NoError(b.t, err)
	leases, updates := b.drainWithoutFinishing(relay)
	if c.meddle != nil {
		c.meddle(b, first)
	}
	b.sent.Reset()
	lost, err := b.store.finishLeases(b.t.Context(), leases, updates, b.store.now())
	require.NoError(b.t, err)
	require.Empty(b.t, lost)
	return b.statementForms(), b.states()
}

// drainWithoutFinishing returns the relay's requests to finish its leases instead of sending them. The relay
// would batch them by timing, and then claim whatever they leave behind.
func (b *backlog) drainWithoutFinishing(relay *Relay) (leases []*Lease, updates []leaseFinishUpdate) {
	relay.leaseFinisher.Send = func(batch []*leaseFinishRequest) {
		for _, request := range batch {
			leases, updates = append(leases, request.lease), append(updates, request.update)
			request.onDone(nil)
		}
	}
	_, err := relay.Drain(b.t.Context())
	require.NoError(b.t, err)
	require.Len(b.t, leases, b.size)
	return leases, updates
}

// runWithPipelines runs the scenario on the slow path: a long lease, and one Complete for each execution. It
// returns the resulting documents, and deletes them.
func (c completion) runWithPipelines(b *backlog) []deliveryState {
	ctx, first := b.t.Context(), c.start(b)
	leases, err := b.other.Claim(ctx, ClaimOptions{Limit: b.size, LeaseFor: time.Hour})
	require.NoError(b.t, err)
	require.Len(b.t, leases, b.size)
	for _, l := range leases {
		if c.handle != nil {
			require.NoError(b.t, c.handle(ctx, b.other, l.Timers[0]))
		}
	}
	if c.meddle != nil {
		c.meddle(b, first)
	}
	for _, l := range leases {
		require.NoError(b.t, b.other.Complete(ctx, l))
	}
	states := b.states()
	_, err = b.executions.DeleteMany(ctx, bson.D{})
	require.NoError(b.t, err)
	return states
}

func (s deliveryState) numPending() int { return len(s.Timers) + len(s.Outbox) }

func oddPathTimer(i int) Changes { return arm([]string{"a.b", "$x", ""}[i%3], dueTime(i)) }

func oddPathTimerAndLaterTimer(i int) Changes {
	return Changes{Timers: append(oddPathTimer(i).Timers, timerAndLaterTimer(i).Timers[1])}
}

// storeAsHarel gives the first execution a timer under the name that the Python library stores for "$x".
func storeAsHarel(b *backlog) {
	b.editFirst("$set", "timers", bson.M{"$x": document.Seconds(dueTime(0))})
}

func TestClaimOfDueTimersTakesTwoCommands(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		completion
		form string
	}{
		"SameTime":      {completion{changes: func(int) Changes { return singleTimer(0) }}, byCommit},
		"DistinctTimes": {completion{changes: singleTimer}, byCommit},
		"OddPaths":      {completion{changes: oddPathTimer}, byCommit},
		"LaterTimer":    {completion{changes: timerAndLaterTimer}, byEntries},
		"HarelName":     {completion{changes: singleTimer, prepare: storeAsHarel}, byEntries},
	} {
		forBothBatchSizes(t, name, func(t *testing.T, b *backlog) {
			c.start(b)
			leases := b.claim()
			require.Equal(t, []string{"find", "update"}, b.sent.Names())
			require.Equal(t, []string{b.form(c.form)}, b.statementForms())
			require.Len(t, leases, b.size)
			for i := range b.size {
				l := leases[slices.IndexFunc(leases, func(l *Lease) bool { return l.ExecutionID == backlogID(i) })]
				want := b.pending(i)[0].(Timer)
				want.Token, want.Attempt = document.LeaseOf(b.doc(i)).Token, 1
				require.Equal(t, []Timer{want}, l.Timers)
			}
		})
	}
}

func TestRelayCompletesTimersWithOneStatement(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	metadata := map[string]string{"trace": "1"}
	ack := func(ctx context.Context, s *Store, t Timer) error {
		return commitChanges(ctx, s, t.ExecutionID, Changes{Acks: []Entry{t}})
	}
	commitOnly := func(ctx context.Context, s *Store, t Timer) error {
		return commitChanges(ctx, s, t.ExecutionID, Changes{})
	}
	for name, c := range map[string]struct {
		completion
		form        string
		wantPending int
	}{
		"SameTime":           {completion{changes: func(int) Changes { return singleTimer(0) }}, byCommit, 0},
		"Carried":            {completion{changes: singleTimer, carried: metadata}, byCommit, 0},
		"OddPaths":           {completion{changes: oddPathTimer}, byCommit, 0},
		"HarelName":          {completion{changes: singleTimer, prepare: storeAsHarel}, byEntries, 0},
		"LaterTimer":         {completion{changes: oddPathTimerAndLaterTimer, carried: metadata}, byIDOnly, 1},
		"HandlerAcks":        {completion{changes: singleTimer, carried: metadata, handle: ack}, byEntries, 0},
		"HandlerCommitsOnly": {completion{changes: singleTimer, handle: commitOnly}, byEntries, 0},
	} {
		forBothBatchSizes(t, name, func(t *testing.T, b *backlog) {
			want := c.runWithPipelines(b)
			forms, states := c.runWithRelay(b)
			require.Equal(t, []string{b.form(c.form)}, forms)
			require.Equal(t, want, states)
			for _, state := range states {
				require.Equal(t, c.wantPending, state.numPending())
				require.Len(t, state.Carried, c.wantPending)
				require.Nil(t, state.Lease)
			}
		})
	}
}

// After a crash, the attempt count belongs to the timer that was claimed, and not to its replacement.
func TestTimerAttemptAfterExpiredLease(t *testing.T) {
	t.Parallel()
	for name, replacement := range map[string]Changes{
		"OtherTime": arm("Wait", dueTime(1)),
		"OtherName": {Timers: append(cancelTimer("Wait").Timers, arm("Other", dueTime(0)).Timers...)},
	} {
		forBothBatchSizes(t, name, func(t *testing.T, b *backlog) {
			b.fill(t.Context(), singleTimer)
			require.Len(t, b.claim(), b.size)
			require.Equal(t, []string{b.form(byCommit)}, b.statementForms())
			b.commitToFirst(replacement)
			b.advance(defaultLeaseDuration + time.Second)
			leases := b.claim()
			require.Len(t, leases, b.size)
			for _, l := range leases {
				want := 2
				if l.ExecutionID == backlogID(0) {
					want = 1
				}
				require.Equal(t, want, l.Timers[0].Attempt, l.ExecutionID)
			}
		})
	}
}

// An update repeats a timer's name, and must still fit in a command.
func TestTimerWithHugeNameCanBeCompleted(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends commands of many megabytes")
	b := newBacklog(t, 1)
	b.fill(t.Context(), func(int) Changes { return arm(strings.Repeat("n", 3<<20), dueTime(0)) })
	require.NoError(t, b.store.Complete(t.Context(), b.claim()[0]))
	require.Zero(t, b.states()[0].numPending())
}
