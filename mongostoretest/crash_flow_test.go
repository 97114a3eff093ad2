package mongostoretest_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// mailer is a fake service that sends one mail per idempotency key, and every mail without a key.
type mailer struct {
	mu   sync.Mutex
	keys map[string]bool
	sent int
}

func (m *mailer) send(ctx context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if key := flow.IdempotencyKey(ctx); key == "" || !m.keys[key] {
		m.keys[key] = true
		m.sent++
	}
	return nil
}

func (m *mailer) sendWithoutKey(context.Context) error { return m.send(context.Background()) }

func (m *mailer) count(context.Context) (any, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.sent, nil
}

func (m *mailer) reset() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.keys, m.sent = map[string]bool{}, 0
}

// flowProcess is what a test needs to define its workflows in one process.
type flowProcess struct {
	engine *flow.Engine
	mail   *mailer
	sales  tally
	app    mongostoretest.App
}

// flowApp starts "run-1" of the workflow that define returns. By default the outcome is the number of mails.
func flowApp(define func(p *flowProcess) func(*flow.Context) error) newApp {
	mail := &mailer{keys: map[string]bool{}}
	return func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		t.Cleanup(mail.reset)
		store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: clock})
		require.NoError(t, err)
		engine, err := flow.New(store, flow.Options{})
		require.NoError(t, err)
		var workflow func(*flow.Context) error
		job := flow.Register(engine, "job", func(c *flow.Context, _ int) (int, error) { return 0, workflow(c) })
		start := func(ctx context.Context) error { _, err := job.Start(ctx, "run-1", 0); return err }
		p := &flowProcess{engine, mail, newTally(client, db), mongostoretest.App{Relays: []mongostoretest.Relay{engine}, Steps: steps{start}, Outcome: mail.count}}
		workflow = define(p)
		return p.app
	}
}

func TestCrashDetectsRepeatedEffectOfWorkflow(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, tt := range map[string]struct {
		define func(p *flowProcess) func(*flow.Context) error
		crash  string
	}{
		"OutsideStep": {func(p *flowProcess) func(*flow.Context) error {
			return func(*flow.Context) error { return p.mail.send(context.Background()) }
		}, "just before write 3 (update flow_executions: run-1), which follows write 2 (update flow_executions: run-1)"},
		"WithoutIdempotencyKey": {func(p *flowProcess) func(*flow.Context) error {
			return func(c *flow.Context) error { return flow.Do(c, "mail", p.mail.sendWithoutKey) }
		}, `just before write 3 (update flow_executions: run-1, "step mail" of run-1)`},
		"WriteInStep": {func(p *flowProcess) func(*flow.Context) error {
			p.app.Outcome = p.sales.read
			return func(c *flow.Context) error { return flow.Do(c, "count", p.sales.add) }
		}, "just after write 3 (update counters: sales)"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			output := crashOutput(t, flowApp(tt.define))
			require.Contains(t, output, tt.crash)
			require.Contains(t, output, "got 2, want 1")
		})
	}
}

func TestCrashAcceptsTransactionalStep(t *testing.T) {
	t.Parallel()
	mongostoretest.CrashAfterEachWrite(t, flowApp(func(p *flowProcess) func(*flow.Context) error {
		p.app.Outcome = p.sales.read
		return func(c *flow.Context) error {
			_, err := flow.Transaction(c, "count", func(ctx context.Context) (int, error) { return 0, p.sales.add(ctx) })
			return err
		}
	}))
}

func TestCrashAcceptsFiveIdempotentSteps(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	mongostoretest.CrashAfterEachWrite(t, flowApp(func(p *flowProcess) func(*flow.Context) error {
		return func(c *flow.Context) error {
			return flow.ForEach(c, []string{"a", "b", "c", "d", "e"}, 1, func(c *flow.Context, _ int, name string) error {
				return flow.Do(c, name, p.mail.send)
			})
		}
	}))
}

func TestCrashAcceptsSignalsSleepsChildrenAndBranches(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "runs a workflow about 50 times")
	mongostoretest.CrashAfterEachWrite(t, flowApp(func(p *flowProcess) func(*flow.Context) error {
		child := flow.Register(p.engine, "child", func(c *flow.Context, _ int) (int, error) { return 0, flow.Do(c, "mail", p.mail.send) })
		p.app.Steps = append(p.app.Steps, func(ctx context.Context) error { return p.engine.Signal(ctx, "run-1", "approval", true, "approval-1") })
		p.app.Between = 47 * time.Hour
		p.app.Outcome = func(ctx context.Context) (any, error) {
			run, err := p.engine.Describe(ctx, "run-1")
			if err != nil {
				return nil, err
			}
			mails, err := p.mail.count(ctx)
			return []any{run.Summary.Status, run.UnreadSignals, mails}, err
		}
		return func(c *flow.Context) error {
			if _, err := flow.WaitForSignal[bool](c, "approval", 48*time.Hour); err != nil {
				return err
			}
			return flow.Parallel(c,
				func(c *flow.Context) error { _, err := flow.RunChild(c, child, "child-1", 0); return err },
				func(c *flow.Context) error { return flow.Do(c, "mail", p.mail.send) },
				func(c *flow.Context) error { return flow.Sleep(c, "pause", time.Hour) })
		}
	}))
}

func TestCrashAcceptsScheduleForAStatedTime(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "runs a workflow about 30 times")
	mongostoretest.CrashAfterEachWrite(t, flowApp(func(p *flowProcess) func(*flow.Context) error {
		nightly := flow.Register(p.engine, "report", func(c *flow.Context, _ int) (int, error) { return 0, flow.Do(c, "mail", p.mail.send) })
		nightly.Schedule("nightly", func(last time.Time) time.Time { return last.Add(24 * time.Hour) }, func(time.Time) int { return 0 })
		p.app.Steps, p.app.RunFor = nil, 24*time.Hour
		return nil
	}))
}
