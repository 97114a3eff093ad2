package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// erasedCustomer is in every payload, label and error of a customer's runs, and in the IDs of the children.
const erasedCustomer, keptCustomer = "ada@example.com", "bob@example.com"

// databaseDump has the documents of every collection, by its name.
type databaseDump map[string][]bson.Raw

func dumpDatabase(f *fixture) databaseDump {
	db, dump := f.client.Database(f.db), databaseDump{}
	names, err := db.ListCollectionNames(f.ctx(), bson.D{})
	require.NoError(f.t, err)
	for _, name := range names {
		var docs []bson.Raw
		cursor, err := db.Collection(name).Find(f.ctx(), bson.D{})
		require.NoError(f.t, err)
		require.NoError(f.t, cursor.All(f.ctx(), &docs))
		dump[name] = docs
	}
	return dump
}

// search returns the sorted documents that contain text, each after the name of its collection.
func (d databaseDump) search(text string) (found []string) {
	for name, docs := range d {
		for _, doc := range docs {
			if bytes.Contains(doc, []byte(text)) {
				found = append(found, name+" "+doc.String())
			}
		}
	}
	slices.Sort(found)
	return found
}

// ofRuns leaves out the collections that have neither runs nor checkpoints.
func (d databaseDump) ofRuns() databaseDump {
	runs := databaseDump{}
	for name, docs := range d {
		if name != limitsCollection && (strings.HasSuffix(name, "_executions") || strings.HasSuffix(name, "_checkpoints")) {
			runs[name] = docs
		}
	}
	return runs
}

func (d databaseDump) restore(f *fixture) {
	for name, docs := range d {
		_, err := f.client.Database(f.db).Collection(name).DeleteMany(f.ctx(), bson.D{})
		require.NoError(f.t, err)
		_, err = f.client.Database(f.db).Collection(name).InsertMany(f.ctx(), docs)
		require.NoError(f.t, err)
	}
}

func TestEraseDeletesARunAndItsChild(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		mail := flow.Register(e, "mail", func(c *flow.Context, to string) (string, error) {
			return flow.Step(c, "send", func(ctx context.Context) (string, error) { return to, flow.Emit(ctx, to) })
		})
		order := flow.Register(e, "order", func(c *flow.Context, to string) (string, error) { return flow.RunChild(c, mail, "mail", to) })
		start(f, order, "r", erasedCustomer)
		f.drain(e)
		runs, err := e.PreviewErase(f.ctx(), "r")
		require.NoError(t, err)
		require.Equal(t, []flow.RunRef{{ID: "r"}, {ID: "mail"}}, runs)
		require.NotEmpty(t, dumpDatabase(f).search(erasedCustomer))

		require.NoError(t, e.Erase(f.ctx(), "r"))

		require.Empty(t, dumpDatabase(f).search(erasedCustomer))
		requireRunDeleted(f, e, "r")
		requireRunDeleted(f, e, "mail")
		require.ErrorIs(t, e.Erase(f.ctx(), "r"), mongostore.ErrNotFound)
	})
}

type customerInput struct {
	Customer string
	Period   int
	Fails    bool
}

// customerQueue has the workflows of a customer's family in one queue. Most children are in the other one.
type customerQueue struct {
	*fixture
	e                     *flow.Engine
	other                 *customerQueue
	account, branch, leaf *flow.Workflow[customerInput, string]
	steps                 *stepJournal
}

// newCustomerQueues returns the default queue, whose other queue is "mail".
func newCustomerQueues(f *fixture) *customerQueue {
	f.client, f.db = f.server.Database(f.t)
	steps := new(stepJournal)
	own, mail := &customerQueue{fixture: f, steps: steps}, &customerQueue{fixture: f, steps: steps}
	own.other, mail.other = mail, own
	opts := limitOf(flow.Limit{PerKey: flow.Quota{Concurrency: 1}})
	opts.KeepPeriods = 2
	own.register(f.engine(opts))
	mail.register(f.engine(flow.Options{Queue: "mail", KeepPeriods: 2}))
	require.NoError(f.t, errors.Join(own.e.Setup(f.ctx()), mail.e.Setup(f.ctx())))
	return own
}

func (q *customerQueue) register(e *flow.Engine) {
	q.e, q.account = e, flow.Register(e, "account", q.runAccount)
	q.branch = flow.Register(e, "branch", func(c *flow.Context, in customerInput) (string, error) {
		return flow.RunChild(c, q.other.leaf, c.RunID()+"/leaf", in)
	})
	q.leaf = flow.Register(e, "leaf", func(c *flow.Context, in customerInput) (string, error) {
		if err := q.note(c, "note", in.Customer, in.Fails && in.Period > 0); err != nil || in.Period > 0 {
			return in.Customer, err
		}
		in.Period++
		return "", flow.ContinueAsNew(in)
	})
}

// note puts the customer into a label, the state, the stream, and the result or the error of a step.
func (q *customerQueue) note(c *flow.Context, step, customer string, fails bool) error {
	c.SetLabel("customer", customer)
	c.SetState(customer)
	_, err := flow.Step(c, step, func(ctx context.Context) (string, error) {
		q.steps.add(c.RunID())
		if err := flow.Emit(ctx, customer); err != nil || !fails {
			return customer, err
		}
		return "", mongostore.Permanent(errors.New("no mailbox " + customer))
	})
	return err
}

// runAccount has a child in period 0, and answers a request in period 1. Period 2 has two subtrees, and fails with the second.
func (q *customerQueue) runAccount(c *flow.Context, in customerInput) (string, error) {
	if err := q.note(c, "note", in.Customer, false); err != nil {
		return "", err
	}
	switch child := (customerInput{Customer: in.Customer}); in.Period {
	case 0:
		if _, err := flow.RunChild(c, q.other.leaf, in.Customer+"/early", child); err != nil {
			return "", err
		}
		return "", flow.ContinueAsNew(customerInput{Customer: in.Customer, Period: 1})
	case 1:
		_, err := flow.WaitForSignal[string](c, "address", 0)
		err = errors.Join(err, flow.Answer(c, "add", 0, func(text string) string { return text }))
		return in.Customer, errors.Join(err, q.note(c, "confirm", in.Customer, false))
	default:
		attached, err := flow.StartChild(c, q.branch, in.Customer+"/attached", child)
		if err == nil {
			_, err = attached.Wait(c)
		}
		if child.Fails = true; err == nil {
			_, err = flow.RunChild(c, q.other.branch, in.Customer+"/failed", child)
		}
		return "", err
	}
}

func (q *customerQueue) drainBoth() { q.clock.RunFor(q.t, time.Second, q.e, q.other.e) }

// stageFamily leaves the run "r" FAILED, after a ContinueAsNew, a rewind and a rerun in a transaction. It has three kept periods.
func (q *customerQueue) stageFamily(customer string, ticket flow.Ticket) {
	t, opts := q.t, flow.StartOptions{Labels: map[string]string{"owner": customer}, Ticket: ticket, Rerun: true}
	_, err := q.account.Start(q.ctx(), "r", customerInput{Customer: customer}, opts)
	require.NoError(t, err)
	require.NoError(t, q.e.Signal(q.ctx(), "r", "address", customer, "signal of "+customer))
	answered, key := make(chan error, 1), "request of "+customer
	go func() { answered <- q.e.Ask(q.ctx(), "r", "add", customer, key, nil) }()
	pollUntil(q.fixture, "the request is stored", func() bool {
		isStored, err := q.e.Store().IsProcessed(q.ctx(), "r", runformat.SignalEventID("add", key))
		return isStored && err == nil
	})
	q.drainBoth()
	require.NoError(t, mongotest.Receive(t, answered))
	rewindPaused(q.fixture, q.e, "step confirm")
	q.drainBoth()
	q.requireStatus(q.e, "r", "DONE")
	require.NoError(t, inUserTransaction(q.fixture, func(ctx context.Context) error {
		_, err := q.account.Start(ctx, "r", customerInput{Customer: customer, Period: 2}, opts)
		return err
	}))
	require.NoError(t, q.e.Signal(q.ctx(), "r", "unread", customer, ""))
	q.drainBoth()
	q.requireStatus(q.e, "r", "FAILED")
	require.Len(t, q.describe(q.e, "r").EndedPeriods, 3)
}

// erasedFamily is the family of erasedCustomer, by depth.
var erasedFamily = [][]flow.RunRef{
	{{ID: "r"}},
	{{ID: erasedCustomer + "/attached"}, {Queue: "mail", ID: erasedCustomer + "/early"}, {Queue: "mail", ID: erasedCustomer + "/failed"}},
	{{Queue: "mail", ID: erasedCustomer + "/attached/leaf"}, {ID: erasedCustomer + "/failed/leaf"}},
}

// twoFamilies has the family of erasedCustomer, and that of keptCustomer, whose root has the same ID in the queue "mail".
type twoFamilies struct {
	*customerQueue
	unrelated []string // the runs and checkpoints of keptCustomer
}

func withTwoFamilies(t *testing.T, test func(t *testing.T, q twoFamilies)) {
	t.Helper()
	withTransactions(t, func(t *testing.T, f *fixture) {
		q := newCustomerQueues(f)
		q.other.stageFamily(keptCustomer, flow.Ticket{})
		unrelated := dumpDatabase(f).ofRuns().search("")
		q.stageFamily(erasedCustomer, flow.Ticket{Limit: "l", Key: "customer 7"}) // the limit may keep the key; see docs/erasing.md
		test(t, twoFamilies{q, unrelated})
	})
}

func (q twoFamilies) requireErased() {
	q.t.Helper()
	dump := dumpDatabase(q.fixture)
	require.Empty(q.t, dump.search(erasedCustomer))
	require.Equal(q.t, q.unrelated, dump.ofRuns().search(""))
}

func TestEraseLeavesNothingOfAFamily(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTwoFamilies(t, func(t *testing.T, q twoFamilies) {
		before := dumpDatabase(q.fixture).ofRuns()
		for name, docs := range before {
			require.NotEmpty(t, databaseDump{name: docs}.search(erasedCustomer), name)
		}
		operator, rec := engineWithRecorder(q.fixture, flow.Options{}) // like the command, it has no workflows, limits or KeepPeriods

		runs, err := operator.PreviewErase(q.ctx(), "r")
		require.NoError(t, err)
		require.Equal(t, slices.Concat(erasedFamily...), runs)
		require.Subset(t, []string{"find", "listCollections"}, rec.Names())
		require.NoError(t, operator.Erase(q.ctx(), "r"))
		q.requireErased()
		require.Len(t, slices.Concat(before["flow_executions"], before["flow_mail_executions"]), 2*len(runs))

		before.restore(q.fixture) // now the root has been deleted, and has left its descendants
		require.NoError(t, operator.Delete(q.ctx(), "r"))
		runs, err = operator.PreviewErase(q.ctx(), "r")
		require.NoError(t, err)
		require.Equal(t, slices.Concat(erasedFamily[1:]...), runs)
		require.NoError(t, operator.Erase(q.ctx(), "r"))
		q.requireErased()

		require.NoError(t, q.other.e.Erase(q.ctx(), "r"))
		require.Empty(t, dumpDatabase(q.fixture).ofRuns().search(""))
	})
}

// crashInErase calls Erase in a process that crashes at its n-th write, before the server gets it or before the reply arrives. The proxy
// passes one write at a time, so that none is in flight after the crash. It returns false if Erase has fewer writes.
func crashInErase(f *fixture, n int, isApplied bool) (hasCrashed bool) {
	return crashAtWrite(f, n, isApplied, func(ctx context.Context, e *flow.Engine) error { return e.Erase(ctx, "r") })
}

// crashAtWrite is crashInErase for any operation.
func crashAtWrite(f *fixture, n int, isApplied bool, operate func(context.Context, *flow.Engine) error) (hasCrashed bool) {
	proxy := mongotest.NewProxy(f.t, f.server.Addr(f.t))
	cfg := mongostore.Config{Clock: f.clock, OutcomeTimeout: time.Millisecond} // a crashed process never learns the outcome
	e := f.engineOn(mongotest.Connect(f.t, proxy.URI(), mongotest.Through(proxy)), cfg, flow.Options{})
	ctx, crash := context.WithCancel(f.ctx())
	defer crash()
	var writes atomic.Int64
	inFlight := make(chan struct{}, 1)
	isWrite := func(m *mongotest.Message) bool {
		return slices.Contains([]string{"insert", "update", "findAndModify", "delete"}, m.Command)
	}
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if isWrite(m) {
			select {
			case inFlight <- struct{}{}:
				if writes.Add(1) == int64(n) && !isApplied {
					crash()
				}
			case <-ctx.Done():
			}
		}
		if ctx.Err() != nil {
			return mongotest.Reject(unauthorizedCode)
		}
		return mongotest.Pass
	})
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if isWrite(m) && writes.Load() == int64(n) {
			crash()
			return mongotest.Cut
		} else if isWrite(m) {
			<-inFlight
		}
		return mongotest.Pass
	})
	err := operate(ctx, e)
	hasCrashed = writes.Load() >= int64(n)
	require.Equal(f.t, hasCrashed, err != nil, "write %d: %v", n, err)
	return hasCrashed
}

// reopen tries to resume the failed runs and to rewind the root, and returns the number of steps that have then been executed.
func (q twoFamilies) reopen() (steps int) {
	before := len(q.steps.all())
	ignoreRefusal := func(err error) {
		refusals := []error{nil, mongostore.ErrNotFound, mongostore.ErrInvalid, flow.ErrFinished}
		require.True(q.t, slices.ContainsFunc(refusals, func(refusal error) bool { return errors.Is(err, refusal) }), "%v", err)
	}
	ignoreRefusal(q.e.Resume(q.ctx(), erasedCustomer+"/failed/leaf"))
	ignoreRefusal(q.other.e.Resume(q.ctx(), erasedCustomer+"/failed"))
	ignoreRefusal(q.e.Resume(q.ctx(), "r"))
	_, err := q.e.Store().Pause(q.ctx(), "r")
	ignoreRefusal(err)
	if err := q.e.Rewind(q.ctx(), "r", "step note"); !errors.Is(err, mongostore.ErrConflict) {
		ignoreRefusal(err)
	}
	_, err = q.e.Store().Resume(q.ctx(), "r")
	ignoreRefusal(err)
	q.drainBoth()
	return len(q.steps.all()) - before
}

func TestEraseIsRepeatableAfterACrashAtEachWrite(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTwoFamilies(t, func(t *testing.T, q twoFamilies) {
		staged, crashes := dumpDatabase(q.fixture).ofRuns(), 0
		for ; crashInErase(q.fixture, crashes/2+1, crashes%2 == 1); crashes++ {
			if steps := q.reopen(); crashes == 0 { // nothing is erased yet, so this shows that reopen works
				require.Positive(t, steps)
			} else {
				require.Zero(t, steps, "crash %d", crashes)
			}

			if err := q.e.Erase(q.ctx(), "r"); !errors.Is(err, mongostore.ErrNotFound) {
				require.NoError(t, err, "crash %d", crashes)
			}

			q.requireErased()
			staged.restore(q.fixture)
		}
		q.requireErased()
		t.Logf("%d crashes, before and after each of %d writes", crashes, crashes/2)
		require.GreaterOrEqual(t, crashes/2, 3*len(slices.Concat(erasedFamily...)))
	})
}

// requireEraseRefused requires the same error of Erase and PreviewErase, and that neither writes.
func requireEraseRefused(f *fixture, want error, reason string) {
	f.t.Helper()
	e, rec := engineWithRecorder(f, flow.Options{})
	runs, previewErr := e.PreviewErase(f.ctx(), "r")
	for _, err := range []error{previewErr, e.Erase(f.ctx(), "r")} {
		require.ErrorIs(f.t, err, want)
		require.ErrorContains(f.t, err, reason)
	}
	require.Empty(f.t, runs)
	require.Subset(f.t, []string{"find", "listCollections"}, rec.Names())
}

func requireErasedCompletely(f *fixture, e *flow.Engine) {
	f.t.Helper()
	require.NoError(f.t, e.Erase(f.ctx(), "r"))
	require.Empty(f.t, dumpDatabase(f).ofRuns().search(""))
}

// startThreeGenerations starts "r", which runs "child", which runs "grandchild" with the given function.
func startThreeGenerations(f *fixture, e *flow.Engine, fn call) {
	runs := func(w intWorkflow, id string) call {
		return func(c *flow.Context) error { _, err := flow.RunChild(c, w, id, 0); return err }
	}
	child := registerProcedure(e, "child", runs(registerProcedure(e, "grandchild", fn), "grandchild"))
	start(f, registerProcedure(e, "root", runs(child, "child")), "r", 0)
}

func TestEraseRefusesUntilEveryDescendantHasFinished(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		startThreeGenerations(f, e, waitFor("never"))
		f.drain(e)

		for _, id := range []string{"r", "child", "grandchild"} {
			f.drain(e)
			requireEraseRefused(f, mongostore.ErrConflict, fmt.Sprintf("run %q is WAITING", id))
			require.NoError(t, e.Terminate(f.ctx(), id, ""))
		}
		requireEraseRefused(f, mongostore.ErrConflict, `run "grandchild" has yet to notify its parent`)

		f.drain(e)
		requireErasedCompletely(f, e)
	})
}

func TestEraseRefusesARunThatHasYetToCancelItsChildren(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := startCallWithChild(f)
		require.NoError(t, e.Terminate(f.ctx(), "r", ""))

		requireEraseRefused(f, mongostore.ErrConflict, `run "r" has yet to cancel its children`)

		f.drain(e)
		requireErasedCompletely(f, e)
	})
}

func startCallWithChild(f *fixture) *flow.Engine {
	e := f.engine(flow.Options{})
	start(f, registerProcedure(e, "w", awaitsChild(registerProcedure(e, "child", waitFor("never")), "child")), "r", 0)
	f.drain(e)
	return e
}

func TestEraseRefusesATerminatedRunUntilItsStepReturns(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	for reason, ticket := range map[string]flow.Ticket{"may still be executing a step": {}, "keeps a slot of a limit": {Limit: "l"}} {
		t.Run(reason, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				e := f.engine(concurrencyOf(1))
				pass, reached, open := newGate(f)
				w := registerProcedure(e, "w", func(c *flow.Context) error { return new(stepJournal).do(c, "slow", pass) })
				startWith(f, w, "r", flow.StartOptions{Ticket: ticket})
				drained := f.drainAside(e)
				f.awaitClosed(reached)
				require.NoError(t, f.engine(flow.Options{}).Terminate(f.ctx(), "r", ""))

				requireEraseRefused(f, mongostore.ErrConflict, reason)

				open()
				f.awaitClosed(drained)
				f.drain(e)
				requireErasedCompletely(f, e)
			})
		})
	}
}

func TestEraseRefusesARunThatIsResumedDuringTheCall(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var isDown atomic.Bool
		var steps stepJournal
		isDown.Store(true)
		e := f.engine(flow.Options{})
		last := func(c *flow.Context) error { return flow.Do(c, "last", failsWhile(&isDown)) }
		startThreeGenerations(f, e, inOrder(steps.step("first"), last))
		f.drain(e)
		client := clientWithCommandHook(f, "update flow_executions", func() {
			if isDown.Swap(false) {
				f.expectNoError(e.Resume(f.ctx(), "r"))
			}
		})

		err := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{}).Erase(f.ctx(), "r")

		require.ErrorIs(t, err, mongostore.ErrConflict)
		f.drain(e)
		f.requireStatus(e, "r", "DONE")
		require.Equal(t, []string{"first"}, steps.all())
	})
}

func TestEraseDeletesThePeriodThatARerunHasJustEnded(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerCounter(e, new(stepJournal))
		start(f, w, "r", 0)
		finishCounter(f, e)
		require.NoError(t, inUserTransaction(f, func(ctx context.Context) error { _, err := w.Start(ctx, "r", 0, rerun); return err }))
		require.NoError(t, e.Terminate(f.ctx(), "r", ""))
		_, err := e.Store().Pause(f.ctx(), "r")
		require.NoError(t, err)
		require.Equal(t, 2, countStoredCheckpoints(f, "r"))

		requireErasedCompletely(f, e)
	})
}

func TestEraseReportsAMissingRunADamagedRunAndInvalidArguments(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	withTransactions(t, func(t *testing.T, f *fixture) {
		silent := silentEngine(f, mongostore.Config{})
		preview := func(ctx context.Context, id string) error { _, err := silent.PreviewErase(ctx, id); return err }
		for _, erase := range []func(context.Context, string) error{silent.Erase, preview} {
			for _, id := range invalidNames {
				requireInvalidField(t, erase(f.ctx(), id), "id")
			}
			require.ErrorIs(t, inUserTransaction(f, func(ctx context.Context) error { return erase(ctx, "r") }), mongostore.ErrInvalid)
		}
		requireEraseRefused(f, mongostore.ErrNotFound, `run "r"`)

		e := f.engine(flow.Options{})
		startThreeGenerations(f, e, new(stepJournal).step("work"))
		f.drain(e)
		for _, id := range []string{"grandchild", "r"} {
			patchSnapshot(f, e, id, func(fields map[string]any) { fields["generation"] = 7 })
			requireEraseRefused(f, mongostore.ErrDamaged, fmt.Sprintf("%q", id))
		}
	})
}

// TestEraseHoldsNoPayloads is not parallel, because it measures the heap of the process. It does so at the first and the last write. Both
// are for the root, so no other run is being read then.
func TestEraseHoldsNoPayloads(t *testing.T) {
	mongotest.SkipIfShort(t, "moves large documents")
	const children = 100
	const inputBytes = 200_000
	f := newFixture(t, mongotest.AnyServer(t))
	e := f.engine(flow.Options{})
	input := strings.Repeat("x", inputBytes)
	child := flow.Register(e, "child", func(*flow.Context, string) (int, error) { return 0, nil })
	start(f, registerProcedure(e, "parent", func(c *flow.Context) error {
		return flow.ForEach(c, make([]int, children), children, func(c *flow.Context, i, _ int) error {
			_, err := flow.RunChild(c, child, fmt.Sprint(i), input)
			return err
		})
	}), "r", 0)
	f.drain(e)
	var mu sync.Mutex
	var heaps []float64
	var before float64
	const maxHeld = float64(children*inputBytes) / (1 << 20) / 4
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		if target := commandTarget(e.Command); strings.HasSuffix(target, " flow_executions") && e.CommandName != "find" &&
			strings.Contains(string(e.Command), "_id\x00\x02\x00\x00\x00r\x00") {
			mu.Lock()
			defer mu.Unlock()
			heaps = append(heaps, heapOnceBelow(before+maxHeld))
		}
	}}
	operator := f.engineOn(f.server.Client(t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, flow.Options{})
	before = liveHeap()

	require.NoError(t, operator.Erase(f.ctx(), "r"))

	require.Len(t, heaps, 2)
	for _, heap := range heaps {
		t.Logf("Erase holds %.1f MiB for %d children with inputs of %d bytes", heap-before, children, inputBytes)
		require.Less(t, heap-before, maxHeld)
	}
}

// heapOnceBelow returns liveHeap, after waiting up to 4 s for it to fall below limit. The replies of finished commands stay reachable for a
// moment. Erase waits meanwhile, so the memory that it holds itself stays.
func heapOnceBelow(limit float64) float64 {
	heap := liveHeap()
	for began := time.Now(); heap >= limit && time.Since(began) < 4*time.Second; heap = liveHeap() {
		time.Sleep(20 * time.Millisecond)
	}
	return heap
}

// The tests below check Erase on families that have a gap, and what other calls do after an interrupted Erase.

func TestEraseRefusesWhileADeletedChildHasLeftARun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, other := f.engine(flow.Options{}), f.engine(flow.Options{Queue: "other"})
		startThreeGenerations(f, e, func(c *flow.Context) error { return new(stepJournal).do(c, "work") })
		leaf := registerProcedure(other, "leaf", func(*flow.Context) error { return nil })
		start(f, registerProcedure(other, "namesake", func(c *flow.Context) error {
			_, err := flow.RunChild(c, leaf, "unrelated", 0)
			return err
		}), "child", 0)
		f.drain(e)
		f.drain(other)
		require.NoError(t, e.Delete(f.ctx(), "child"))

		requireEraseRefused(f, mongostore.ErrConflict, `run "grandchild" may descend from "r" through the deleted run "child"`)
		require.NoError(t, e.Erase(f.ctx(), "child"))
		require.NoError(t, e.Erase(f.ctx(), "r"))
		require.Empty(t, dumpDatabase(f).ofRuns().search("grandchild"))
		f.requireStatus(other, "unrelated", "DONE")
	})
}

// interruptErase lets Erase detach the checkpoints of a family, but not delete them.
func interruptErase(f *fixture, id string) {
	e, proxy := engineBehindProxy(f, flow.Options{})
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "delete" {
			return mongotest.Reject(unauthorizedCode)
		}
		return mongotest.Pass
	})
	require.Error(f.t, e.Erase(f.ctx(), id))
}

func TestRewindDoesNotRepeatAPartlyErasedChild(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		startThreeGenerations(f, e, func(c *flow.Context) error { return new(stepJournal).do(c, "work") })
		f.drain(e)
		interruptErase(f, "grandchild")

		_, err := e.Store().Pause(f.ctx(), "r")
		require.NoError(t, err)
		require.ErrorContains(t, e.Rewind(f.ctx(), "r", "start child"), "effects are unknown")
	})
}

func TestPartlyErasedRunLeavesNothingAfterARerunOrAPurge(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, next := range []string{"rerun", "purge"} {
		t.Run(next, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e := f.engine(flow.Options{})
				w := flow.Register(e, "w", func(c *flow.Context, text string) (string, error) {
					return flow.Step(c, "say", func(ctx context.Context) (string, error) { return text, flow.Emit(ctx, text) })
				})
				start(f, w, "r", erasedCustomer)
				f.drain(e)
				interruptErase(f, "r")

				if next == "rerun" {
					_, err := w.Start(f.ctx(), "r", "other", flow.StartOptions{Rerun: true})
					require.NoError(t, err)
					f.drain(e)
					require.Len(t, f.describe(e, "r").Items, 1)
				} else {
					_, err := e.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Now().Add(time.Hour)})
					require.NoError(t, err)
				}
				require.Empty(t, dumpDatabase(f).search(erasedCustomer))
			})
		})
	}
}
