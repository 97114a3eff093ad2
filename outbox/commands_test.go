package outbox_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// sentNames returns the names of the commands sent inside and outside a transaction, and resets sent.
func sentNames(sent *mongotest.Commands) (inside, outside []string) {
	for _, c := range sent.Commands() {
		if c.Body.Lookup("autocommit").Type != 0 {
			inside = append(inside, c.Name)
		} else {
			outside = append(outside, c.Name)
		}
	}
	sent.Reset()
	return inside, outside
}

func TestCommands(t *testing.T) { run(t, commandsTests) }

var commandsTests = tests{
	"LargeBatchesNeedNoGetMore": func(t *testing.T, b *bundle) {
		const many = 150 // more than the server's default first batch
		s, sent := b.monitoredStore(t)
		b.append(t, msgs("e", "", many)...)
		ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: many})
		require.NoError(t, err)
		require.NoError(t, s.Complete(t.Context(), ds...))
		b.clock.Advance(time.Hour)
		n, err := s.Purge(t.Context(), b.purgeOptions("completed"))
		require.NoError(t, err)
		require.EqualValues(t, many, n)
		require.NotContains(t, sent.Names(), "getMore")
	},
	"PublishUpsertsOnlyAGivenID": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		s, sent := b.monitoredStore(t)
		bus, err := outbox.NewBus(s, outbox.BusConfig{})
		require.NoError(t, err)
		subscribe(t, bus, "h", noopHandler[placed], outbox.SubscribeOptions{})
		for id, want := range map[string]string{"": "insert", "given": "update"} {
			require.NoError(t, s.Transaction(t.Context(), func(ctx context.Context) error {
				sent.Reset()
				return bus.Publish(ctx, outbox.PublishOptions{ID: id}, placed{})
			}))
			inside, _ := sentNames(sent)
			require.Equal(t, []string{want, "insert"}, inside[:2])
		}
		require.Equal(t, 2, drain(t, bus))
	},
	"ClaimAndComplete": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		s, sent := b.monitoredStore(t)
		claim := func() []*outbox.Delivery {
			sent.Reset()
			ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
			require.NoError(t, err)
			return ds
		}
		for i := range 20 {
			b.append(t, msgs(fmt.Sprintf("e-%d", i), fmt.Sprintf("k-%d", i), 3)...)
		}
		claim() // the first claim also repairs, sweeps and reads the pauses
		withRepair := sent.Names()
		require.Subset(t, []string{"find", "aggregate", "update"}, withRepair)
		require.LessOrEqual(t, len(withRepair), 4+5+1, "%v", withRepair)
		ds := claim()
		require.Len(t, ds, 10)
		require.ElementsMatch(t, []string{"find", "update", "aggregate", "find"}, sent.Names(), "three commands to claim and one to read the events")
		sent.Reset()
		require.NoError(t, s.Complete(t.Context(), ds...))
		require.Equal(t, []string{"update"}, sent.Names(), "all successors were known from the claim")

		var alone []outbox.Message
		for i := range 10 {
			alone = append(alone, msg(fmt.Sprintf("a-%d", i), fmt.Sprintf("a-%d", i), "g"))
		}
		b.append(t, alone...)
		ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"g"}})
		require.NoError(t, err)
		require.Len(t, ds, 10)
		sent.Reset()
		require.NoError(t, s.Complete(t.Context(), ds...))
		require.Equal(t, []string{"update", "aggregate"}, sent.Names(), "lanes without a known successor are read again")

		sent.Reset()
		ds, err = s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"nobody"}})
		require.NoError(t, err)
		require.Empty(t, ds)
		require.Equal(t, []string{"find"}, sent.Names())
	},

	"IdleClaim": func(t *testing.T, b *bundle) {
		s, sent := b.monitoredStore(t)
		idle := func() int {
			sent.Reset()
			_, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
			require.NoError(t, err)
			return len(sent.Names())
		}
		require.Equal(t, 3, idle(), "the first claim also repairs and sweeps")
		for range 3 {
			require.Equal(t, 1, idle())
			b.clock.Advance(time.Second)
			require.Equal(t, 2, idle(), "claims repair once per second")
		}
	},

	"LeaseAndDeadLetterMethods": func(t *testing.T, b *bundle) {
		s, sent := b.monitoredStore(t)
		for name, want := range map[string][]string{
			"Release": {"update"}, "Retry": {"update"}, "Bury": {"update"}, "Extend": {"update", "find"},
		} {
			b.append(t, msg("e-"+name, "k-"+name, name), msg("next-"+name, "k-"+name, name))
			d := b.claimOne(t, name)
			sent.Reset()
			require.NoError(t, leaseOps[name](t.Context(), s, d))
			require.Equal(t, want, sent.Names(), name)
		}
		for _, remedy := range []func(context.Context, ...string) (int, error){s.Interrupt, s.RetryNow} {
			sent.Reset()
			n, err := remedy(t.Context(), "Extend:e-Extend")
			require.NoError(t, err)
			require.Equal(t, 1, n)
			require.Equal(t, []string{"update"}, sent.Names())
		}
		sent.Reset()
		n, err := s.Requeue(t.Context(), "Bury:e-Bury")
		require.NoError(t, err)
		require.Equal(t, 1, n)
		require.LessOrEqual(t, len(sent.Names()), 4, "%v", sent.Names())
		require.NoError(t, s.Bury(t.Context(), b.claimOne(t, "Bury"), nil))
		sent.Reset()
		n, err = s.Discard(t.Context(), "Bury:e-Bury")
		require.NoError(t, err)
		require.Equal(t, 1, n)
		require.Equal(t, []string{"update"}, sent.Names())
	},

	"Append": func(t *testing.T, b *bundle) {
		s, sent := b.monitoredStore(t)
		require.NoError(t, appendInTxn(t.Context(), s, msg("e-1", "k", "h", "g")))
		inside, outside := sentNames(sent)
		require.Equal(t, []string{"update", "findAndModify", "insert", "commitTransaction"}, inside)
		require.Equal(t, []string{"find"}, outside, "no delivery is waiting, so no lane is read after the commit")

		require.NoError(t, appendInTxn(t.Context(), s, msg("e-2", "k", "h", "g")))
		inside, outside = sentNames(sent)
		require.Len(t, inside, 4)
		require.Equal(t, []string{"find", "find"}, outside, "lanes with waiting deliveries are read after the commit")

		require.NoError(t, appendInTxn(t.Context(), s, msg("e-3", "")))
		inside, outside = sentNames(sent)
		require.Equal(t, []string{"update", "insert", "commitTransaction"}, inside)
		require.Empty(t, outside)

		require.NoError(t, appendInTxn(t.Context(), s, msg("e-3", "")))
		inside, outside = sentNames(sent)
		require.Equal(t, []string{"update", "find", "commitTransaction"}, inside)
		require.Empty(t, outside)
	},

	"EmptyAppend": func(t *testing.T, b *bundle) {
		s, sent := b.monitoredStore(t)
		require.NoError(t, appendInTxn(t.Context(), s))
		require.Empty(t, sent.Names(), "nothing to store, nothing to commit")
	},
}

// TestAppendOf20000EventsSendsFewCommands starts its own server, because the shared server's cache is too
// small for such a transaction while other tests run.
func TestAppendOf20000EventsSendsFewCommands(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "appends 20,000 events")
	var sent mongotest.Commands
	client := mongotest.Start(t, mongotest.Options{ReplicaSet: true, CacheGB: 1, Args: longTransactions}).Client(options.Client().SetMonitor(sent.Monitor()))
	s, err := outbox.New(client, outbox.Config{Database: "shop"})
	require.NoError(t, err)
	s.SetOpTimeout(largeCallTimeout)
	require.NoError(t, s.Setup(t.Context()))
	many := make([]outbox.Message, 0, 20_000)
	for i := range cap(many) {
		key := "hot"
		if i%2 == 0 {
			key = fmt.Sprintf("k-%d", i)
		}
		many = append(many, msg(fmt.Sprintf("e-%d", i), key))
	}
	sent.Reset()
	ctx, cancel := context.WithTimeout(t.Context(), largeCallTimeout)
	defer cancel()
	require.NoError(t, appendInTxn(ctx, s, many...))
	inside, outside := sentNames(&sent)
	require.LessOrEqual(t, len(inside)+len(outside), 10, "in the transaction: %v, outside: %v", inside, outside)
	st, err := s.Stats(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, 20_000, st.Pending+st.Waiting)
	page, err := s.List(t.Context(), outbox.ListOptions{Key: "hot", Limit: 10_000})
	require.NoError(t, err)
	require.EqualValues(t, 10_000, page.Items[9_999].Sequence)
}
