package faults_test

import (
	"bufio"
	"context"
	cryptorand "crypto/rand"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

const (
	envFlowWorkerURI = "MONGOSTORE_TEST_FLOW_WORKER_URI" // if set, this process runs an engine instead of the tests

	flowDatabase      = "flow"
	effectsCollection = "effects"
	flowWorkflow      = "order"
	flowSignal        = "item"
)

// flowInput is the input of a run.
type flowInput struct {
	HasTransaction bool
	HasChild       bool   // and parallel branches
	HeldStep       string // attempts of this step wait for the test, so that it can inject a fault during one
}

// flowResults holds the value that each call returned, by checkpoint name. It is the result of a run.
type flowResults map[string]string

// flowEffect is the document that a transactional step inserts. Its _id is new in each attempt.
type flowEffect struct{ Run, Value string }

// The kinds of flowEvent.
const (
	attemptBegan     = "began"
	attemptHeld      = "held"
	attemptFailed    = "failed"
	attemptSucceeded = "succeeded"
	callReturned     = "call returned" // on first execution or on replay
	resultUsed       = "result used"   // a later step has begun with it
	runReturned      = "run returned"
)

// flowEvent is a line that a worker writes to the test. The pipe keeps it if the worker is then killed.
type flowEvent struct {
	Kind, Run, Call string
	Key, Value      string
	Timed           *timedAttempt `json:",omitempty"` // if set, the other fields are not
}

// flowCall is a line that asks a worker to start a run, or to send it a signal.
type flowCall struct {
	Run    string
	Input  flowInput
	Signal string // the payload and key; empty for a start
}

func (c flowCall) name() string { return "worker's call " + c.Signal }

// flowWorker is the state of a worker process.
type flowWorker struct {
	engine   *flow.Engine
	orders   *flow.Workflow[flowInput, flowResults]
	effects  *mongo.Collection
	child    *flow.Workflow[flowInput, string]
	releases sync.Map // *latch by run ID
}

// latch is a channel that may be closed more than once.
type latch struct {
	opened chan struct{}
	open   func()
}

func newLatch() *latch {
	opened := make(chan struct{})
	return &latch{opened, sync.OnceFunc(func() { close(opened) })}
}

func newFlowEngine(client *mongo.Client) (*flow.Engine, error) {
	store, err := mongostore.New(client, mongostore.Config{Database: flowDatabase, OpTimeout: 3 * time.Second})
	if err != nil {
		return nil, err
	}
	return flow.New(store, flow.Options{
		LeaseFor: 2 * time.Second, PollEvery: 200 * time.Millisecond,
		Step: flow.StepOptions{Backoff: func(int) time.Duration { return 20 * time.Millisecond }},
	})
}

func flowClientOptions() *options.ClientOptions {
	return options.Client().SetHeartbeatInterval(500 * time.Millisecond) // notices a restart soon
}

// runFlowWorker is the main function of a worker process.
func runFlowWorker(uri string) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri), flowClientOptions())
	if err != nil {
		return err
	}
	engine, err := newFlowEngine(client)
	if err != nil {
		return err
	}
	w := &flowWorker{engine: engine, effects: client.Database(flowDatabase).Collection(effectsCollection)}
	w.child = flow.Register(engine, "child", func(c *flow.Context, in flowInput) (string, error) { return w.step(c, in, "flaky", failSometimes) })
	w.orders = flow.Register(engine, flowWorkflow, w.order)
	go w.readRequests()
	return engine.Run(context.Background())
}

// readRequests reads calls, and the IDs of the runs whose held attempts may continue. It ends the process with the test's.
func (w *flowWorker) readRequests() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if call := new(flowCall); json.Unmarshal(lines.Bytes(), call) == nil {
			go w.call(*call)
		} else {
			w.release(lines.Text()).open()
		}
	}
	os.Exit(1)
}

// call ignores errors, because the test repeats each call.
func (w *flowWorker) call(c flowCall) {
	if c.Signal == "" {
		_, _ = w.orders.Start(context.Background(), c.Run, c.Input)
	} else {
		_ = w.engine.Signal(context.Background(), c.Run, flowSignal, c.Signal, c.Signal)
	}
	emit(flowEvent{Kind: callReturned, Run: c.Run, Call: c.name()})
}

func (w *flowWorker) release(run string) *latch {
	l, _ := w.releases.LoadOrStore(run, newLatch())
	return l.(*latch)
}

// order is the workflow under test. flowInput.checkpointNames lists its calls.
func (w *flowWorker) order(c *flow.Context, in flowInput) (flowResults, error) {
	var errs [8]error
	out := flowResults{}
	errs[7] = w.drawAll(c, in, out)
	out["step slow"], errs[0] = w.step(c, in, "slow", func(ctx context.Context, value string) error {
		for _, name := range draws { // an ordinary step must see only stored results
			emit(flowEvent{Kind: callReturned, Run: c.RunID(), Call: "step " + name, Value: out["step "+name]})
		}
		return sleepSometimes(ctx, value)
	})
	out["signal item#1"], errs[1] = awaitItem(c, "signal item#1")
	out["step flaky"], errs[2] = w.step(c, in, "flaky", using(c, out, failSometimes))
	out["step apply"], errs[3] = w.apply(c, in, out)
	if in.HasChild {
		errs[4] = w.branchOut(c, in, out)
	}
	out["signal item#2"], errs[5] = awaitItem(c, "signal item#2")
	out["step last"], errs[6] = w.step(c, in, "last", using(c, out, succeed))
	emit(flowEvent{Kind: runReturned, Run: c.RunID()})
	return out, errors.Join(errs[:]...)
}

// heldSteps can return to the function just before their checkpoints are stored. No later step may use such a result if it is then lost.
var heldSteps = []string{"step slow", "step flaky", "step apply", "step last"}

// using returns work that first reports the results so far as used.
func using(c *flow.Context, results flowResults, work stepWork) stepWork {
	return func(ctx context.Context, value string) error {
		for call, result := range results {
			emit(flowEvent{Kind: resultUsed, Run: c.RunID(), Call: call, Value: result})
		}
		return work(ctx, value)
	}
}

func (in flowInput) checkpointNames(run string) []string {
	names := []string{"step slow", "signal item#1", "step flaky", "step apply", "signal item#2", "step last"}
	for _, name := range draws {
		names = append(names, "step "+name)
	}
	if in.HasChild {
		names = append(names, "step left", "step right", "start "+childID(run), "child "+childID(run))
	}
	return names
}

// draws are the steps with MayRepeatAfterCrash.
var draws = []string{"draw 1", "draw 2", "draw 3"}

// drawAll makes the draws. Each value begins with the one before it, so the checkpoints show whether they belong together.
func (w *flowWorker) drawAll(c *flow.Context, in flowInput, out flowResults) (err error) {
	var value string
	for _, name := range draws {
		attempt := w.attemptWithPrefix(value, c.RunID(), in, name, succeed)
		if value, err = flow.Step(c, name, attempt, flow.StepOptions{MayRepeatAfterCrash: true}); err != nil {
			return err
		}
		out["step "+name] = value
	}
	return nil
}

func childID(run string) string { return run + "/child" }

func isStep(checkpointName string) bool { return strings.HasPrefix(checkpointName, "step ") }

func (w *flowWorker) branchOut(c *flow.Context, in flowInput, out flowResults) error {
	var left, right, child string
	id := childID(c.RunID())
	err := flow.Parallel(c,
		func(c *flow.Context) (err error) {
			left, err = w.step(c, in, "left", using(c, out, sleepSometimes))
			return err
		},
		func(c *flow.Context) (err error) { right, err = w.step(c, in, "right", failSometimes); return err },
		func(c *flow.Context) (err error) {
			child, err = flow.RunChild(c, w.child, id, flowInput{})
			emit(flowEvent{Kind: callReturned, Run: c.RunID(), Call: "child " + id, Value: child})
			return err
		},
	)
	out["step left"], out["step right"], out["child "+id] = left, right, child
	return err
}

func awaitItem(c *flow.Context, checkpointName string) (string, error) {
	value, err := flow.WaitForSignal[string](c, flowSignal, 0)
	emit(flowEvent{Kind: callReturned, Run: c.RunID(), Call: checkpointName, Value: value})
	return value, err
}

// stepWork is the work of an attempt that will return value.
type stepWork func(ctx context.Context, value string) error

func (w *flowWorker) step(c *flow.Context, in flowInput, name string, work stepWork) (string, error) {
	value, err := flow.Step(c, name, w.attempt(c.RunID(), in, name, work))
	emit(flowEvent{Kind: callReturned, Run: c.RunID(), Call: "step " + name, Value: value})
	return value, err
}

func (w *flowWorker) apply(c *flow.Context, in flowInput, out flowResults) (string, error) {
	if !in.HasTransaction {
		return w.step(c, in, "apply", using(c, out, succeed))
	}
	insert := func(ctx context.Context, value string) error {
		if _, err := w.effects.InsertOne(ctx, flowEffect{c.RunID(), value}); err != nil {
			return err
		}
		return failOneIn(10)
	}
	opts := flow.StepOptions{Timeout: 10 * time.Second} // ends the wait for a dropped reply
	value, err := flow.Transaction(c, "apply", w.attempt(c.RunID(), in, "apply", using(c, out, insert)), opts)
	emit(flowEvent{Kind: callReturned, Run: c.RunID(), Call: "step apply", Value: value})
	return value, err
}

// attempt returns the function of a step. Each call of it returns a different value, so that the checks can tell attempts apart.
func (w *flowWorker) attempt(run string, in flowInput, name string, work stepWork) func(context.Context) (string, error) {
	return w.attemptWithPrefix("", run, in, name, work)
}

func (w *flowWorker) attemptWithPrefix(prefix, run string, in flowInput, name string, work stepWork) func(context.Context) (string, error) {
	return func(ctx context.Context) (string, error) {
		value := prefix + cryptorand.Text()
		report := func(kind string) {
			emit(flowEvent{Kind: kind, Run: run, Call: "step " + name, Key: flow.IdempotencyKey(ctx), Value: value})
		}
		report(attemptBegan)
		if err := work(ctx, value); err != nil {
			report(attemptFailed)
			return "", err
		}
		if name == in.HeldStep {
			report(attemptHeld)
			<-w.release(run).opened // ignores ctx, so that the result arrives even after the lease is lost
		}
		report(attemptSucceeded)
		return value, nil
	}
}

func succeed(context.Context, string) error { return nil }

func sleepSometimes(context.Context, string) error {
	if rand.IntN(4) == 0 {
		time.Sleep(rand.N(500 * time.Millisecond))
	}
	return nil
}

func failSometimes(context.Context, string) error {
	if rand.IntN(30) == 0 { // a backoff of over a second suspends the run
		return mongostore.RetryAfter(1100*time.Millisecond, errInjectedAttempt)
	}
	return failOneIn(4)
}

var errInjectedAttempt = errors.New("injected failure")

func failOneIn(n int) error {
	if rand.IntN(n) == 0 {
		return errInjectedAttempt
	}
	return nil
}

// emit writes e with one short write, which a pipe never splits.
func emit(e flowEvent) {
	if err := json.NewEncoder(os.Stdout).Encode(e); err != nil {
		os.Exit(1) // the test has ended
	}
}
