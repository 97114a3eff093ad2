package outbox_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

const shortOpTimeout = 500 * time.Millisecond

// withShortOpTimeout returns a bundle, and a store with shortOpTimeout whose client connects through the proxy.
func withShortOpTimeout(t *testing.T) (*bundle, *outbox.Store, *mongo.Client, *mongotest.Proxy) {
	t.Helper()
	mongotest.SkipIfShort(t, "waits for timeouts")
	t.Parallel()
	b := newBundle(t)
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	client := b.server.Client(t, b.through(t, proxy))
	s := b.newStore(t, client)
	s.SetOpTimeout(shortOpTimeout)
	return b, s, client, proxy
}

// distantDeadline returns a context whose deadline is an hour away. A hang cancels it, and so fails the test.
func distantDeadline(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	t.Cleanup(cancel)
	hang := time.AfterFunc(mongotest.Timeout, cancel)
	t.Cleanup(func() { require.True(t, hang.Stop(), "the call has hung") }) // even a cancelled commit may still succeed
	return ctx
}

func TestAppendSurvivesADeadConnection(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"update", "find", "findAndModify", "insert"} {
		for fault, inject := range map[string]func(*mongotest.Proxy){
			"LostRequest": func(p *mongotest.Proxy) { p.OnRequest(mongotest.Once(mongotest.Drop, command)) },
			"LostReply":   func(p *mongotest.Proxy) { p.OnReply(mongotest.Once(mongotest.Drop, command)) },
			"SlowReplies": func(p *mongotest.Proxy) { p.OnReply(mongotest.Always(mongotest.Delay(shortOpTimeout*3/2), command)) },
		} {
			t.Run(command+"/"+fault, func(t *testing.T) {
				b, s, _, proxy := withShortOpTimeout(t)
				inject(proxy)
				ctx, cancel := context.WithCancel(t.Context()) // the deadline is that of Transaction
				defer cancel()
				defer time.AfterFunc(mongotest.Timeout, cancel).Stop()
				require.NoError(t, appendInTxn(ctx, s, msg("e", "k")))
				require.Positive(t, proxy.Seen(command))
				require.Len(t, allDocs(t, b.deliveries), 1)
				require.EqualValues(t, 1, b.doc(t, "h:e").Lookup("sequence").AsInt64())
			})
		}
	}
}

func TestAppendInTheCallersSessionTimesOut(t *testing.T) {
	_, s, client, proxy := withShortOpTimeout(t)
	session, err := client.StartSession()
	require.NoError(t, err)
	defer session.EndSession(t.Context())
	require.NoError(t, session.StartTransaction())
	proxy.OnRequest(mongotest.Once(mongotest.Drop, "insert"))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	defer time.AfterFunc(mongotest.Timeout, cancel).Stop()
	err = s.Append(mongo.NewSessionContext(ctx, session), msg("e", "k"))
	require.True(t, mongo.IsTimeout(err), "%v", err)
}

func TestCommitInATransactionSurvivesADeadConnection(t *testing.T) {
	b, s, client, proxy := withShortOpTimeout(t)
	executions, err := mongostore.New(client, mongostore.Config{Database: b.db.Name(), OpTimeout: shortOpTimeout})
	require.NoError(t, err)
	proxy.OnReply(mongotest.Once(mongotest.Drop, "insert"))
	require.NoError(t, s.Transaction(distantDeadline(t), func(ctx context.Context) error {
		_, err := executions.Commit(ctx, &struct{ mongostore.Header }{mongostore.Header{ID: "e"}}, mongostore.Changes{})
		return err
	}))
	require.Equal(t, []string{"e"}, idsIn(t, b.db.Collection("executions")))
}

func TestCallersCommandsKeepTheirDeadline(t *testing.T) {
	b, s, client, proxy := withShortOpTimeout(t)
	proxy.OnReply(mongotest.Always(mongotest.Delay(2*shortOpTimeout), "insert", "find"))
	require.NoError(t, s.Transaction(distantDeadline(t), func(ctx context.Context) error {
		_, err := s.List(mongo.NewSessionContext(ctx, nil), outbox.ListOptions{})
		require.NoError(t, err, "a call outside the transaction")
		require.NoError(t, insert(ctx, client.Database(b.db.Name()).Collection("business"), "order"))
		return nil
	}))
}

func TestHandlerKeepsItsDeadlineWhenRunHasOne(t *testing.T) {
	b, s, _, proxy := withShortOpTimeout(t)
	bus, listed := newBusOn(t, b.store, outbox.BusConfig{}), make(chan error, 1)
	proxy.OnReply(mongotest.Always(mongotest.Delay(2*shortOpTimeout), "find"))
	subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
		_, err := s.List(ctx, outbox.ListOptions{})
		listed <- err
		return nil
	}, outbox.SubscribeOptions{Timeout: 2 * time.Hour})
	b.publish(t, bus, outbox.PublishOptions{}, placed{})
	runWithDistantDeadline(t, bus)
	require.NoError(t, mongotest.Receive(t, listed))
}

func runWithDistantDeadline(t *testing.T, bus *outbox.Bus) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
	ended := make(chan error, 1)
	go func() { ended <- bus.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		require.NoError(t, mongotest.Receive(t, ended))
	})
}

func TestBusWithADistantDeadlineSurvivesADeadConnection(t *testing.T) {
	t.Parallel()
	for name, deliver := range map[string]func(*testing.T, *outbox.Bus){
		"Run": runWithDistantDeadline,
		"Drain": func(t *testing.T, bus *outbox.Bus) {
			_, err := bus.Drain(distantDeadline(t))
			require.NoError(t, err)
		},
	} {
		for _, command := range []string{"listIndexes", "find"} {
			t.Run(name+"/"+command, func(t *testing.T) {
				b, s, _, proxy := withShortOpTimeout(t)
				s.SetOpTimeout(4 * shortOpTimeout) // Drain returns the error of a claim that times out
				b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e"}, placed{})
				proxy.OnRequest(mongotest.Once(mongotest.Drop, command))
				deliver(t, noopBus(t, s))
				eventually(t, func() bool { return b.status(t, "h:e") == "completed" }, "the event is delivered")
			})
		}
	}
}

func TestCompleteSurvivesADeadConnection(t *testing.T) {
	t.Parallel()
	for fault, inject := range map[string]func(*mongotest.Proxy){
		"LostRequest": func(p *mongotest.Proxy) { p.OnRequest(mongotest.Once(mongotest.Drop, "update")) },
		"LostReply":   func(p *mongotest.Proxy) { p.OnReply(mongotest.Once(mongotest.Drop, "update")) },
		"SlowReplies": func(p *mongotest.Proxy) { p.OnReply(mongotest.Always(mongotest.Delay(shortOpTimeout*3/2), "update")) },
	} {
		t.Run(fault, func(t *testing.T) {
			b, s, _, proxy := withShortOpTimeout(t)
			b.append(t, msg("e", "k"))
			d := b.claimOne(t)
			inject(proxy)
			require.NoError(t, s.Complete(distantDeadline(t), d))
			require.Equal(t, "completed", b.status(t, "h:e"))
		})
	}
}
