package store_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	driverevent "go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseDefinitions checks that services that share a store claim only the work of their own definitions.
func exerciseDefinitions(t *testing.T, h *harness) {
	run(t, h.withDefinitionIndex, definitionTests)
	run(t, h.withIndexes, definitionSettingTests)
	run(t, h.withoutIndexes, tests{"WorkWithoutSetup": func(t *testing.T, b *bundle) {
		b.store = b.newStore(t, claimByDefinition)
		requireSeparateDrains(t, b)
	}})
}

func claimByDefinition(c *mongostore.Config) { c.ClaimByDefinition = true }

// withDefinitionIndex is withIndexes for Config.ClaimByDefinition.
func (h *harness) withDefinitionIndex(t *testing.T) *bundle {
	t.Helper()
	plain, name := h.server.IndexedDatabase(t, "definitions", func(plain *mongo.Client, name string) {
		h.shardExecutions(t, plain, name)
		store, err := mongostore.New(h.client, mongostore.Config{Database: name, ClaimByDefinition: true, OpTimeout: mongotest.Timeout})
		require.NoError(t, err)
		require.NoError(t, store.Setup(t.Context()))
	})
	b := h.bundleIn(t, plain, name)
	b.cfg.ClaimByDefinition = true
	b.store = b.newStore(t, claimByDefinition)
	return b
}

func (b *bundle) createWithDefinition(t *testing.T, definition, id string, ch mongostore.Changes) *order {
	t.Helper()
	o := newOrder(id)
	o.DefinitionID = definition
	b.commit(t, o, ch)
	return o
}

// redefine commits changes that move an execution to another definition.
func (b *bundle) redefine(ctx context.Context, id, definition string, changes mongostore.Changes) error {
	var o order
	_, err := b.store.Update(ctx, id, &o, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
		o.DefinitionID, *ch = definition, changes
		return nil
	})
	return err
}

// startServices runs a relay for each of "billing" and "mail" on b.store, in real time. They poll once an
// hour. After handle, each call is reported as "service execution".
func (b *bundle) startServices(t *testing.T, handle entryHandler) <-chan string {
	t.Helper()
	b.store = b.newStoreOn(t, b.server.Client(t), func(c *mongostore.Config) { c.Clock = nil })
	t.Cleanup(func() { b.clock.Advance(time.Since(b.clock.Now()) + time.Second) }) // the final invariant check reads the fake clock
	calls := make(chan string, 100)
	for _, service := range []string{"billing", "mail"} {
		cfg := mongostore.RelayConfig{Definitions: []string{service}, PollEvery: time.Hour}
		startRelay(t, newRelay(t, b.store, cfg, func(ctx context.Context, e mongostore.Entry) error {
			assert.Equal(t, service, mongostore.DefinitionID(ctx))
			defer func() { calls <- service + " " + ownerOf(e) }()
			return handle(ctx, e)
		}))
	}
	return calls
}

func requireSeparateDrains(t *testing.T, b *bundle) {
	ch := emitN(1)
	ch.Spawns, ch.Timers = []mongostore.Spawn{{ChildID: "c"}}, []mongostore.TimerOp{arm("due", 1)}
	for _, definition := range []string{"billing", "mail", "audit", "other"} {
		b.createWithDefinition(t, definition, definition+"-event", emitN(1))
		b.createWithDefinition(t, definition, definition+"-all", ch)
	}
	for _, definitions := range [][]string{{"unknown"}, {"mail"}, {"billing", "audit"}, nil} {
		var want []string
		for _, definition := range definitions {
			if definition != "unknown" {
				want = append(want, definition+"-event", definition+"-all", definition+"-all", definition+"-all")
			}
		}
		if definitions == nil {
			want = []string{"other-event", "other-all", "other-all", "other-all"}
		}
		var calls callLog
		drain(t, newRelay(t, b.store, mongostore.RelayConfig{Definitions: definitions}, func(ctx context.Context, e mongostore.Entry) error {
			definition, _, _ := strings.Cut(ownerOf(e), "-")
			assert.Equal(t, definition, mongostore.DefinitionID(ctx))
			return calls.accept(ctx, e)
		}))
		require.ElementsMatch(t, want, calls.owners(), "%v", definitions)
	}
	require.Empty(t, mongostore.DefinitionID(t.Context()))
}

var definitionTests = tests{
	"RelayDrainsOnlyItsDefinitions": requireSeparateDrains,

	"ClaimFiltersByDefinitionOldestDueFirst": func(t *testing.T, b *bundle) {
		for _, id := range []string{"other-1", "mail-1", "billing-1", "other-2", "mail-2"} {
			definition, _, _ := strings.Cut(id, "-")
			b.createWithDefinition(t, definition, id, emitN(1))
			b.clock.Advance(time.Second)
		}
		b.createWithDefinition(t, "billing", "billing-timer", timerChanges(arm("due", 1)))
		claim := func(definition string) (got []string) {
			leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{DefinitionID: definition})
			require.NoError(t, err)
			for _, l := range leases {
				got = append(got, l.DefinitionID+" "+l.ExecutionID)
			}
			return got
		}
		require.Equal(t, []string{"billing billing-timer", "billing billing-1"}, claim("billing"))
		require.Equal(t, []string{"mail mail-1", "mail mail-2"}, claim("mail"))
		require.Equal(t, []string{"other other-1", "other other-2"}, claim(""))
	},

	"ClaimSkipsExecutionRedefinedAfterRead": func(t *testing.T, b *bundle) {
		b.createWithDefinition(t, "billing", "event", emitN(1))
		b.createWithDefinition(t, "billing", "timer", timerChanges(arm("due", 1)))
		var once sync.Once
		store := b.monitored(t, &driverevent.CommandMonitor{Succeeded: func(_ context.Context, e *driverevent.CommandSucceededEvent) {
			if e.CommandName == "find" {
				once.Do(func() {
					assert.NoError(t, b.redefine(t.Context(), "event", "mail", mongostore.Changes{}))
					assert.NoError(t, b.redefine(t.Context(), "timer", "mail", mongostore.Changes{}))
				})
			}
		}})
		leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{DefinitionID: "billing"})
		require.NoError(t, err)
		require.Empty(t, leasedIDs(leases))
	},

	"CommitOrTimerWakesMatchingRelay": func(t *testing.T, b *bundle) {
		calls := b.startServices(t, new(callLog).accept)
		for _, n := range numberedIDs("-", 3) {
			b.createWithDefinition(t, "other", "other"+n, emitN(1))
			for _, service := range []string{"billing", "mail"} {
				o := b.createWithDefinition(t, service, service+n, emitN(1))
				require.Equal(t, service+" "+o.ID, mongotest.Receive(t, calls, "the event"))
				b.commit(t, o, timerChanges(mongostore.TimerOp{Path: "soon", FireAt: time.Now().Add(70 * time.Millisecond)}))
				require.Equal(t, service+" "+o.ID, mongotest.Receive(t, calls, "the timer"))
			}
		}
	},

	"RequeueWakesMatchingRelay": func(t *testing.T, b *bundle) {
		for _, definition := range []string{"other", "billing", "mail"} {
			b.createWithDefinition(t, definition, definition, emitN(1))
		}
		entries := b.outbox(t, 0)
		for _, e := range entries {
			require.NoError(t, b.store.Bury(t.Context(), e, errors.New("rejected")))
		}
		calls := b.startServices(t, new(callLog).accept)
		for _, e := range entries {
			n, err := b.store.Requeue(t.Context(), e)
			require.NoError(t, err)
			require.Equal(t, 1, n)
			if e.ExecutionID != "other" {
				require.Equal(t, e.ExecutionID+" "+e.ExecutionID, mongotest.Receive(t, calls, "the requeued event"))
			}
		}
	},

	"HandlerThatChangesDefinitionTransfersExecution": func(t *testing.T, b *bundle) {
		calls := b.startServices(t, func(ctx context.Context, e mongostore.Entry) error {
			if mongostore.DefinitionID(ctx) != "billing" {
				return nil
			}
			return b.redefine(ctx, ownerOf(e), "mail", mongostore.Changes{Acks: []mongostore.Entry{e}, Emits: emitN(1).Emits})
		})
		for _, id := range numberedIDs("o-", 3) {
			b.createWithDefinition(t, "billing", id, emitN(1))
			first, second := mongotest.Receive(t, calls, "the first event"), mongotest.Receive(t, calls, "the second event")
			require.ElementsMatch(t, []string{"billing " + id, "mail " + id}, []string{first, second})
		}
	},

	"CommitThatChangesDefinitionWakesNewRelay": func(t *testing.T, b *bundle) {
		calls := b.startServices(t, new(callLog).accept)
		for _, id := range numberedIDs("o-", 3) {
			b.createWithDefinition(t, "other", id, emitN(1))
			require.NoError(t, b.redefine(t.Context(), id, "mail", emitN(1)))
			for range 2 {
				require.Equal(t, "mail "+id, mongotest.Receive(t, calls, "the events"))
			}
		}
	},

	"AreValidated": func(t *testing.T, b *bundle) {
		requireDefinitionsRejected(t, b.store, numberedIDs("d", 101), "Definitions")
		requireDefinitionsRejected(t, b.store, []string{"mail", "\xff"}, "Definitions[1]")
		require.Zero(t, drain(t, b.relay(t, &deliveries{}, mongostore.RelayConfig{Definitions: numberedIDs("d", 100)})))
		_, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{DefinitionID: "\xff"})
		requireInvalid(t, err, "ClaimOptions.DefinitionID")
	},

	"AreCopiedByNewRelay": func(t *testing.T, b *bundle) {
		b.createWithDefinition(t, "mail", "o", emitN(1))
		definitions := []string{"billing"}
		r := b.relay(t, &deliveries{}, mongostore.RelayConfig{Definitions: definitions})
		definitions[0] = "mail"
		require.Zero(t, drain(t, r))
	},
}

var definitionSettingTests = tests{
	"NeedClaimByDefinition": func(t *testing.T, b *bundle) {
		requireDefinitionsRejected(t, b.store, []string{"mail"}, "Definitions")
		_, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{DefinitionID: "mail"})
		requireInvalid(t, err, "ClaimOptions.DefinitionID")
	},

	"HaveAnIndexOnlyWithTheSetting": func(t *testing.T, b *bundle) {
		before := b.indexNames(t)
		require.NotContains(t, before, "definition_due_at")
		require.NoError(t, b.newStore(t, claimByDefinition).Setup(t.Context()))
		require.NoError(t, b.store.Setup(t.Context()), "a process without the setting leaves the index")
		after := b.indexNames(t)
		require.Contains(t, after, "definition_due_at")
		require.Len(t, after, len(before)+1)
	},
}

func requireDefinitionsRejected(t *testing.T, store *mongostore.Store, definitions []string, field string) {
	t.Helper()
	_, err := store.NewRelay((&deliveries{}).handlers(), mongostore.RelayConfig{Definitions: definitions})
	requireInvalid(t, err, "RelayConfig."+field)
}
