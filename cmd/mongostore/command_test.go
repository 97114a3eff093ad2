package main

import (
	"bytes"
	"context"
	"encoding/json"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

// site is a database as a program leaves it, and the command that looks at it.
type site struct {
	uri    string
	client *mongo.Client
	db     *mongo.Database
	width  int              // of the terminal; 0: a pipe
	now    func() time.Time // by the clock of who runs the command; nil: it is right
}

func newSite(t *testing.T, server *mongotest.Server) *site {
	t.Helper()
	client, name := server.Database(t)
	return &site{uri: server.URI(), client: client, db: client.Database(name)}
}

// ran is what a call of the command has come to.
type ran struct {
	code     int
	out, err string
}

// buffer may be written to by the goroutine that shows progress, too.
type buffer struct {
	mu   sync.Mutex
	text bytes.Buffer
	seen func(all string) // called after each write
}

func (b *buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.text.Write(p)
	if b.seen != nil {
		b.seen(b.text.String())
	}
	return len(p), nil
}

func (b *buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// stopClock lets ages be 0, and what is due in an hour be so, however slow the test is.
func (s *site) stopClock() {
	start := time.Now()
	s.now = func() time.Time { return start }
}

// run calls the program's main function with the site in the environment.
func (s *site) run(t *testing.T, args ...string) ran {
	t.Helper()
	return s.runUntil(t, t.Context(), nil, args...)
}

func (s *site) runUntil(t *testing.T, ctx context.Context, seen func(out string), args ...string) ran {
	t.Helper()
	env := map[string]string{"MONGOSTORE_URI": s.uri}
	if s.db != nil {
		env["MONGOSTORE_DB"] = s.db.Name()
	}
	out, errs := &buffer{seen: seen}, &buffer{}
	w := world{out: out, err: errs, width: s.width, terminal: s.width > 0, getenv: func(name string) string { return env[name] }, now: s.now}
	if w.now == nil {
		w.now = time.Now
	}
	code := run(ctx, w, args)
	r := ran{code, out.String(), errs.String()}
	require.NotContains(t, r.out+r.err, "\x1b]", "users' text reaches the terminal")
	if code == exitUsage {
		require.Equal(t, 1, strings.Count(r.err, "\n"), "one line says what is wrong: %s", r.err)
	}
	return r
}

// lines decodes what -json has written.
func (r ran) lines(t *testing.T) (all []map[string]any) {
	t.Helper()
	for l := range strings.Lines(r.out) {
		var v map[string]any
		require.NoError(t, json.Unmarshal([]byte(l), &v), "%q", l)
		all = append(all, v)
	}
	return all
}

// order is an execution of a user.
type order struct {
	mongostore.Header
	Note string `json:"note"`
}

func (o *order) ExecutionLabels() map[string]string { return map[string]string{"step": o.Status} }

func (s *site) executions(t *testing.T, cfg mongostore.Config) *mongostore.Store {
	t.Helper()
	cfg.Database = s.db.Name()
	store, err := mongostore.New(s.client, cfg)
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
	return store
}

func (s *site) events(t *testing.T) *outbox.Store {
	t.Helper()
	store, err := outbox.New(s.client, outbox.Config{Database: s.db.Name()})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	return store
}

func commit(t *testing.T, store *mongostore.Store, o order, ch mongostore.Changes) {
	t.Helper()
	_, err := store.Commit(t.Context(), &o, ch)
	require.NoError(t, err)
}

func emits(targets ...string) (ch mongostore.Changes) {
	for _, target := range targets {
		ch.Emits = append(ch.Emits, mongostore.Emit{TargetID: target, Event: map[string]string{"for": target}})
	}
	return ch
}

// publish stores events for the handler mailer.
func publish(t *testing.T, store *outbox.Store, key string, ids ...string) {
	t.Helper()
	require.NoError(t, store.Transaction(t.Context(), func(ctx context.Context) error {
		for _, id := range ids {
			if err := store.Append(ctx, outbox.Message{ID: id, Type: "order.paid", Key: key, Payload: bson.M{"n": 1}, Handlers: []string{"mailer"}}); err != nil {
				return err
			}
		}
		return nil
	}))
}
