package store_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	driver "go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseOutcome tests commits whose reply is lost and whose outcome the store resolves.
func exerciseOutcome(t *testing.T, h *harness) {
	h.run(t, outcomeTests)
}

func exerciseOutcomeReplicated(t *testing.T, h *harness) {
	h.run(t, replicaSetOutcomeTests)
	h.run(t, replicaSetOtherOutcomeTests)
}

var outcomeTests = serverTests{
	// The replies to a first and a later commit are lost. Both are reported as applied.
	"CommitWithLostReplySucceeds": func(t *testing.T, h *harness) {
		b := h.bundle(t).withProxy(t)
		o := newOrder("ord-1001")
		for version, write := range []string{"insert", "update"} {
			b.proxy.OnReply(mongotest.Once(mongotest.Cut, write))
			ch := oneOfEach([]string{"ev-1", "ev-2"}[version])
			res, err := b.store.Commit(t.Context(), o, ch)
			require.NoError(t, err, write)
			require.EqualValues(t, version+1, res.Version)
			require.Equal(t, version+1, b.proxy.Replies().Cut, "the reply was lost")

			in, err := b.direct.Inspect(t.Context(), o.ID)
			require.NoError(t, err)
			require.EqualValues(t, version+1, in.Summary.Version)
			require.Len(t, in.Outbox, version+1)
			require.Equal(t, res.OutboxSeqs[0], in.Outbox[version].Seq, "the result is that of the applied commit")
			require.Equal(t, version+1, in.Processed)
			require.Len(t, in.Trace, version+1)
		}
	},

	"ContextEndsDuringACommit": func(t *testing.T, h *harness) {
		t.Run("and the read-back finds the commit", func(t *testing.T) {
			t.Parallel()
			b := h.bundle(t).withProxy(t)
			ctx := b.cancelOnInsertReply(t, mongotest.Delay(100*time.Millisecond))
			o := newOrder("ord-1002")
			res, err := b.store.Commit(ctx, o, mongostore.Changes{})
			require.NoError(t, err)
			require.EqualValues(t, 1, res.Version)
			require.EqualValues(t, 1, b.load(t, "ord-1002").Version)
		})
		t.Run("and no reply arrives in time", func(t *testing.T) {
			t.Parallel()
			b := h.bundle(t).withProxy(t, shortOutcomeTimeout)
			ctx := b.cancelOnInsertReply(t, mongotest.Drop)
			o := newOrder("ord-1002")
			_, err := b.store.Commit(ctx, o, mongostore.Changes{})
			require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
			require.ErrorIs(t, err, context.Canceled)
			require.Zero(t, o.Version)
			b.proxy.OnReply(nil)
			b.awaitVersion(t, "ord-1002", 1)
			b.commitAsOtherWriter(t, "ord-1002", 1)
			stale := newOrder("ord-1002")
			_, err = b.store.Commit(longDeadline(t), stale, mongostore.Changes{})
			require.ErrorIs(t, err, mongostore.ErrExists)
		})
		t.Run("before it is sent", func(t *testing.T) {
			t.Parallel()
			b := h.bundle(t).withProxy(t)
			ctx, cancel := context.WithCancel(t.Context())
			cancel()
			_, err := b.store.Commit(ctx, newOrder("o"), mongostore.Changes{})
			require.ErrorIs(t, err, context.Canceled)
			require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
			require.Zero(t, b.proxy.Seen("insert"))
		})
	},

	// The server receives a write twice, so the duplicate conflicts with the original. The caller's ctx then
	// ends while another call holds the only connection, which delays the read-back.
	"WriteThatConflictsWithItsDuplicateSucceeds": func(t *testing.T, h *harness) {
		for _, command := range []string{"insert", "update"} {
			bundle, o := h.bundle(t), newOrder("o")
			if command == "update" {
				bundle.commit(t, o, mongostore.Changes{})
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			queued := make(chan struct{}, 100)
			pool := &driver.PoolMonitor{Event: func(e *driver.PoolEvent) {
				if e.Type == driver.ConnectionCheckOutStarted {
					queued <- struct{}{}
				}
			}}
			var client *mongo.Client
			refused := func(_ context.Context, e *driver.CommandSucceededEvent) {
				if e.CommandName != command {
					return
				}
				for len(queued) > 0 {
					<-queued
				}
				go func() { _ = client.Ping(t.Context(), nil) }()
				<-queued
				cancel()
			}
			opts := options.Client().SetRetryWrites(false).SetMaxPoolSize(1).SetPoolMonitor(pool).SetMonitor(&driver.CommandMonitor{Succeeded: refused})
			proxy := mongotest.NewProxy(t, bundle.server.Addr(t))
			client = bundle.server.Client(t, bundle.through(t, proxy), opts)
			store := bundle.newStoreOn(t, client, func(c *mongostore.Config) { c.OutcomeTimeout = mongotest.Timeout })
			proxy.OnRequest(mongotest.Always(mongotest.Twice, command))
			proxy.OnReply(mongotest.Always(mongotest.Delay(200*time.Millisecond), "ping"))
			_, err := store.Commit(ctx, o, mongostore.Changes{})
			require.NoError(t, err, "the commit was applied")
			require.EqualValues(t, o.Version, bundle.load(t, "o").Version)
		}
	},

	// The proxy delays a write and closes its connection. The commit is applied once, whether the delayed
	// write arrives before or after the store resends it.
	"DelayedWriteIsAppliedOnce": func(t *testing.T, h *harness) {
		for name, releaseAt := range map[string]string{
			"before the read back":            "find",
			"before the resend":               "resend",
			"after the resend":                "end",
			"first commit, after the resend":  "end",
			"first commit, before the resend": "resend",
		} {
			first := name[:5] == "first"
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				b := h.bundle(t).withProxy(t)
				o := newOrder("o")
				write, old := "insert", int64(0)
				if !first {
					_, err := b.direct.Commit(t.Context(), o, mongostore.Changes{})
					require.NoError(t, err)
					write, old = "update", 1
				}
				release := make(chan struct{})
				releaseWrite := sync.OnceFunc(func() { close(release); b.awaitVersion(t, "o", old+1) })
				var held atomic.Bool // an earlier find reads the sequence counters
				b.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
					switch {
					case m.Command == write && m.N == 1:
						held.Store(true)
						return mongotest.Strand(release)
					case m.Command == "find" && releaseAt == "find" && held.Load(), m.Command == write && releaseAt == "resend":
						releaseWrite()
					}
					return mongotest.Pass
				})
				res, err := b.store.Commit(t.Context(), o, oneOfEach("e"))
				require.NoError(t, err)
				require.Equal(t, old+1, res.Version)
				releaseWrite()
				in, err := b.direct.Inspect(t.Context(), "o")
				require.NoError(t, err)
				require.Equal(t, old+1, in.Summary.Version)
				require.Len(t, in.Outbox, 1)
				require.Equal(t, res.OutboxSeqs[0], in.Outbox[0].Seq)
				require.Equal(t, 1, in.Processed)
			})
		}
	},

	// The request or reply of a third commit is lost, and other writers change or delete the execution before
	// the store resolves the outcome.
	"ConcurrentWritesBeforeResolution": func(t *testing.T, h *harness) {
		commits := func(n int) func(*testing.T, *proxiedBundle) {
			return func(t *testing.T, b *proxiedBundle) { b.commitAsOtherWriter(t, "o", n) }
		}
		foreign := func(t *testing.T, b *proxiedBundle) { b.commitAsHarel(t, "o") }
		deleted := func(version int64) func(*testing.T, *proxiedBundle) {
			return func(t *testing.T, b *proxiedBundle) {
				assertNoError(t, b.direct.Delete(context.Background(), "o", version))
			}
		}
		recreated := func(deletedAt int64, version int) func(*testing.T, *proxiedBundle) { // delete, then recreate under the same ID
			return func(t *testing.T, b *proxiedBundle) {
				deleted(deletedAt)(t, b)
				_, err := b.direct.Commit(context.Background(), newOrder("o"), mongostore.Changes{})
				assertNoError(t, err)
				b.commitAsOtherWriter(t, "o", version-1)
			}
		}
		applied, lost := mongotest.Cut, mongotest.Pass // the action on the reply; with Pass, the request is cut instead
		for name, c := range map[string]struct {
			reply     mongotest.Action
			meanwhile func(t *testing.T, b *proxiedBundle)
			want      error // nil for success
		}{
			"another commit on top":                             {applied, commits(1), nil},
			"seven commits on top":                              {applied, commits(7), nil},
			"too many commits on top to resolve":                {applied, commits(8), mongostore.ErrUnknownOutcome},
			"a foreign commit on top":                           {applied, foreign, nil},
			"two others instead of ours":                        {lost, commits(2), mongostore.ErrConflict},
			"a foreign commit instead of ours":                  {lost, foreign, mongostore.ErrConflict},
			"deleted after ours":                                {applied, deleted(3), mongostore.ErrUnknownOutcome},
			"deleted after ours, recreated at the same version": {applied, recreated(3, 3), mongostore.ErrUnknownOutcome},
			"deleted after ours, recreated at a later version":  {applied, recreated(3, 10), mongostore.ErrUnknownOutcome},
			"deleted before ours":                               {lost, deleted(2), mongostore.ErrUnknownOutcome},
			"deleted before ours, recreated at the old version": {lost, recreated(2, 2), mongostore.ErrUnknownOutcome},
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				b := h.bundle(t).withProxy(t)
				o := newOrder("o")
				for range 2 {
					_, err := b.direct.Commit(t.Context(), o, mongostore.Changes{})
					require.NoError(t, err)
				}
				meanwhile := sync.OnceFunc(func() { c.meanwhile(t, b) })
				if c.reply == applied {
					b.proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
				}
				b.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
					switch {
					case m.Command == "update" && m.N == 1 && c.reply == lost:
						return mongotest.Cut
					case m.Command == "find":
						meanwhile()
					}
					return mongotest.Pass
				})
				res, err := b.store.Commit(t.Context(), o, mongostore.Changes{})
				if c.want == nil {
					require.NoError(t, err)
					require.EqualValues(t, 3, res.Version)
					return
				}
				require.ErrorIs(t, err, c.want)
				require.EqualValues(t, 2, o.Version)
				if !errors.Is(c.want, mongostore.ErrConflict) {
					require.NotErrorIs(t, err, mongostore.ErrConflict)
					return
				}
				b.commitAsOtherWriter(t, "o", 10)
				_, err = b.store.Commit(t.Context(), o, mongostore.Changes{})
				require.ErrorIs(t, err, mongostore.ErrConflict, "a resolved conflict remains a conflict")
			})
		}
	},

	// A commit to a document with a null outbox is lost. The resend fails on the null, so the store repairs
	// the document and sends the commit a third time. That reply is lost too and must still be resolved.
	"LostReplyAfterARepairIsResolved": func(t *testing.T, h *harness) {
		b := h.bundle(t).withProxy(t)
		o := b.create(t, "o")
		b.set(t, "o", d("outbox", nil))
		b.proxy.OnRequest(mongotest.Once(mongotest.Cut, "update"))
		b.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" && m.N == 3 { // the first was lost, the second failed
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		res, err := b.store.Commit(t.Context(), o, mongostore.Changes{Emits: []mongostore.Emit{{Event: 1}}})
		require.NoError(t, err)
		require.EqualValues(t, 2, res.Version)
		require.Equal(t, 1, b.proxy.Replies().Cut)
		require.Len(t, b.inspect(t, "o").Outbox, 1)
	},

	// The server applies the write but returns a write concern error.
	"WriteConcernErrorIsResolved": func(t *testing.T, h *harness) {
		b := h.bundle(t)
		opts := h.viaOneRouter(t, options.Client().SetAppName(b.database)) // each router would fail once
		store := b.newStoreOn(t, h.server.Client(t, opts), func(*mongostore.Config) {})
		o := b.create(t, "o")
		clear := h.setFailPoint(t, mongotest.FailPoint{Commands: []string{"update"}, AppName: b.database, Times: 1,
			WriteConcernError: d("code", 100, "errmsg", "made")})
		defer clear()
		res, err := store.Commit(t.Context(), o, oneOfEach("e"))
		require.NoError(t, err, "the write was applied")
		require.EqualValues(t, 2, res.Version)
		require.Len(t, b.inspect(t, "o").Outbox, 1)
	},

	// The reply is lost, the store sees the commit applied, and the commit is then rolled back, as on a
	// standalone that is killed before it writes its journal. An acknowledged commit must be durable.
	"CommitRolledBackAfterReadBackIsResent": func(t *testing.T, h *harness) {
		for name, after := range map[string]mongotest.Action{"while the store waits": mongotest.Pass, "and the connection too": mongotest.Cut} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				b := h.bundle(t).withProxy(t)
				o := b.create(t, "o", oneOfEach("ev-1"))
				before := b.doc(t, "o")
				var updates atomic.Int64
				var lost atomic.Bool
				b.proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
				b.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
					if m.Command != "update" || updates.Add(1) != 2 { // the second update waits for the journal
						return mongotest.Pass
					}
					lost.Store(b.rollBack(t, before))
					return after
				})

				res, err := b.store.Commit(t.Context(), o, oneOfEach("ev-2"))
				require.NoError(t, err)
				require.True(t, lost.Load(), "the commit was applied and then rolled back")
				require.EqualValues(t, 2, res.Version)
				in := b.inspect(t, "o")
				require.EqualValues(t, 2, in.Summary.Version)
				require.Len(t, in.Outbox, 2)
				require.Equal(t, res.OutboxSeqs[0], in.Outbox[1].Seq)
			})
		}
	},

	// The reply to a commit is lost, and the first read-back fails with a server error.
	"FailedReadBackIsRetried": func(t *testing.T, h *harness) {
		b := h.bundle(t)
		lossy := b.withProxyOptions(t, options.Client().SetAppName(b.database).SetRetryReads(false).SetRetryWrites(false))
		o := b.create(t, "o")
		const notAvailableYet = 134 // ReadConcernMajorityNotAvailableYet
		h.setFailPoint(t, mongotest.FailPoint{Commands: []string{"find"}, AppName: b.database, Times: 1, ErrorCode: notAvailableYet})
		lossy.proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
		res, err := lossy.store.Commit(t.Context(), o, mongostore.Changes{})
		require.NoError(t, err)
		require.EqualValues(t, 2, res.Version)
		require.Equal(t, 2, lossy.proxy.Seen("find"), "the first read failed")
	},

	// The reply is lost and all connections are cut. The server returns before the caller's deadline.
	"CommitIsResolvedIfServerReturnsInTime": func(t *testing.T, h *harness) {
		b := h.bundle(t).withProxy(t, shortOutcomeTimeout)
		o := newOrder("o")
		for version, write := range []string{"insert", "update"} {
			b.disconnectAfter(write, outageDuration)
			res, err := b.store.Commit(longDeadline(t), o, mongostore.Changes{})
			require.NoError(t, err, write)
			require.EqualValues(t, version+1, res.Version)
		}
		require.EqualValues(t, 2, b.load(t, "o").Version)
	},

	"UpdateIsAppliedOnceIfServerReturnsInTime": func(t *testing.T, h *harness) {
		b := h.bundle(t).withProxy(t, shortOutcomeTimeout)
		b.create(t, "o")
		b.disconnectAfter("update", outageDuration)
		runs := 0
		var o order
		res, err := b.store.Update(longDeadline(t), "o", &o, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			runs++
			o.Total++
			return nil
		})
		require.NoError(t, err)
		require.EqualValues(t, 2, res.Version)
		require.Equal(t, 1, runs)
		require.Equal(t, 1, b.load(t, "o").Total)
	},

	// Commits ack timers whose paths look like projection operators. One reply is lost.
	"AcksATimerWithADollarInItsPath": func(t *testing.T, h *harness) {
		for _, path := range []string{"$pay", "$", "$[]", "$slice", "a.$.b"} {
			t.Run(path, func(t *testing.T) {
				t.Parallel()
				b := h.bundle(t).withProxy(t)
				armed := timerChanges(arm(path, 5))
				ack := mongostore.Changes{Acks: []mongostore.Entry{mongostore.Timer{ExecutionID: "o", Path: path, FireAt: at(5)}}}
				o := b.create(t, "o", armed)
				stale := *o
				_, err := b.store.Commit(t.Context(), o, ack)
				require.NoError(t, err)
				require.Empty(t, b.inspect(t, "o").Timers)
				_, err = b.store.Commit(t.Context(), &stale, ack)
				require.ErrorIs(t, err, mongostore.ErrConflict)
				_, err = b.store.Commit(t.Context(), o, ack)
				require.NoError(t, err, "the timer is gone already")

				b.commit(t, o, armed)
				b.proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
				_, err = b.store.Commit(t.Context(), o, ack)
				require.NoError(t, err, "a lost reply is resolved")
				require.EqualValues(t, 1, b.proxy.Replies().Cut)
				require.Equal(t, o.Version, b.load(t, "o").Version)
				require.Empty(t, b.inspect(t, "o").Timers)
			})
		}
	},

	// The client's only connection is busy, so a commit waits for it until the context ends.
	"CommitWithoutAConnectionHasAKnownOutcome": func(t *testing.T, h *harness) {
		b := h.bundle(t).withProxyOptions(t, options.Client().SetMaxPoolSize(1))
		o := b.create(t, "o")
		release := make(chan struct{})
		busy := holdOnce(b.proxy, "find", release)
		read := make(chan error)
		go func() {
			_, err := b.store.Inspect(t.Context(), "o")
			read <- err
		}()
		<-busy
		short, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		_, err := b.store.Commit(short, o, mongostore.Changes{})
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
		close(release)
		require.NoError(t, <-read)
		require.EqualValues(t, 2, b.commit(t, o, mongostore.Changes{}).Version)
	},
}

// hasDriverRetriedInsert reports whether there were exactly two inserts, with the same session and transaction number.
func hasDriverRetriedInsert(sent *mongotest.Commands) bool {
	inserts := slices.DeleteFunc(sent.Commands(), func(c mongotest.Command) bool { return c.Name != "insert" })
	isSame := func(key string) bool { return inserts[0].Body.Lookup(key).Equal(inserts[1].Body.Lookup(key)) }
	return len(inserts) == 2 && isSame("lsid") && isSame("txnNumber")
}

// replicaSetOutcomeTests need a replica set, for retryable writes or an unsatisfiable write concern.
var replicaSetOutcomeTests = serverTests{
	// The reply to a first commit is lost while another writer deletes the execution. The driver retries with
	// the same transaction number, so the server recognises the duplicate.
	"RetriedFirstCommitDoesNotRecreateADeletedExecution": func(t *testing.T, h *harness) {
		var sent mongotest.Commands
		b := h.bundle(t).withProxyOptions(t, options.Client().SetMonitor(sent.Monitor()))
		// In a stalled process, the driver's retry may get no connection. The store then resends the commit as a new write.
		for round := range 5 {
			id, cut := fmt.Sprint("o", round), mongotest.Once(mongotest.Cut, "insert")
			b.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
				action := cut(m)
				if action != mongotest.Pass {
					assertNoError(t, b.direct.Delete(context.Background(), id, 1))
				}
				return action
			})
			sent.Reset()
			_, err := b.store.Commit(t.Context(), newOrder(id), oneOfEach("ev-1"))
			require.NoError(t, err)
			if hasDriverRetriedInsert(&sent) {
				require.ErrorIs(t, b.direct.Load(t.Context(), id, &order{}), mongostore.ErrNotFound)
				return
			}
		}
		t.Fatal("the driver never retried the insert")
	},

	// The write concern names members that the replica set lacks. The server applies the write and returns an
	// error immediately.
	"UnsatisfiableWriteConcernIsReported": func(t *testing.T, h *harness) {
		for name, w := range map[string]any{"UnsatisfiableWriteConcern": 5, "UnknownReplWriteConcern": "nowhere"} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				b := h.bundle(t)
				step := mongostore.Changes{Trace: d("a", 1)} // needs no sequence number, so the commit itself fails
				store := b.newStore(t, func(c *mongostore.Config) { c.WriteConcern = &writeconcern.WriteConcern{W: w} })
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				o := newOrder("o")
				for version := range 2 { // an insert and an update
					_, err := store.Commit(ctx, o, step)
					require.ErrorContains(t, err, name)
					require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
					require.EqualValues(t, version, o.Version)
					require.EqualValues(t, version+1, b.commit(t, o, step).Version, "the same commit, repeated")
				}
				_, err := store.Commit(ctx, o, oneOfEach("e"))
				require.ErrorContains(t, err, name, "allocating sequence numbers fails in the same way")
				require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
				require.NoError(t, ctx.Err())
				require.Len(t, traceIndexes(t, b.doc(t, "o")), 2, "each commit was applied once")
				err = store.AppendTrace(ctx, "o", d("a", 2))
				require.ErrorContains(t, err, name)
				require.NotErrorIs(t, err, mongostore.ErrUnknownOutcome)
			})
		}
	},
}
