package store_test

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseOutcomeUnknown: nothing tells in time what became of a commit. The caller gets
// ErrUnknownOutcome, and commits the same contents again.
func exerciseOutcomeUnknown(t *testing.T, h *harness) {
	h.run(t, outcomeUnknownTests)
}

// wider is order as a program of a later release has it.
type wider struct {
	order
	Limit int `json:"limit"`
}

var outcomeUnknownTests = serverTests{
	// Loses a commit, or the reply to it, and all that would tell of it. The same contents
	// again, also from a copy of the value, land once.
	"AnUnknownOutcomeIsSettledByCommittingAgain": func(t *testing.T, h *harness) {
		for name, lost := range map[string]struct {
			request, reply mongotest.Action
		}{
			"that landed":       {mongotest.Pass, mongotest.Cut},
			"that never landed": {mongotest.Cut, mongotest.Pass},
		} {
			for _, start := range []int64{0, 1} {
				t.Run(name, func(t *testing.T) {
					t.Parallel()
					b := h.bundle(t).behind(t, quick)
					o := newOrder("o")
					if start == 1 {
						b.commit(t, o, mongostore.Changes{})
					}
					o.Total = 10
					b.unknown(t, o, oneOfEach("e"), lost.request, lost.reply)

					copied := *o
					res, err := b.store.Commit(longDeadline(t), o, oneOfEach("e"))
					require.NoError(t, err, "the same contents again land or have landed")
					require.Equal(t, start+1, res.Version)
					in, err := b.direct.Inspect(t.Context(), "o")
					require.NoError(t, err)
					require.Len(t, in.Outbox, 1)
					require.Equal(t, res.OutboxSeqs, []int64{in.Outbox[0].Seq})
					require.Len(t, in.Spawns, 1)
					require.Len(t, in.Trace, 1)
					require.Equal(t, 1, in.Processed)

					_, err = b.store.Commit(longDeadline(t), &copied, oneOfEach("e"))
					require.NoError(t, err, "a copy of the value knows it too")
					require.Equal(t, start+1, b.load(t, "o").Version)
				})
			}
		}
	},

	// Commits other contents after a commit whose outcome stayed open: where that has landed, the
	// caller is told that it is in its own way.
	"OtherContentsAfterAnUnknownOutcome": func(t *testing.T, h *harness) {
		b := h.bundle(t).behind(t, quick)
		o := newOrder("landed")
		o.Total = 10
		b.unknown(t, o, mongostore.Changes{}, mongotest.Pass, mongotest.Cut)
		o.Total = 20
		_, err := b.store.Commit(longDeadline(t), o, mongostore.Changes{})
		var conflict *mongostore.ConflictError
		require.ErrorAs(t, err, &conflict)
		require.True(t, conflict.Own, "our own earlier commit is in the way")
		require.NotErrorIs(t, err, mongostore.ErrExists, "it is not somebody else's")
		require.Equal(t, 10, b.load(t, "landed").Total)

		o = newOrder("lost")
		o.Total = 10
		b.unknown(t, o, mongostore.Changes{}, mongotest.Cut, mongotest.Pass)
		o.Total = 20
		_, err = b.store.Commit(longDeadline(t), o, mongostore.Changes{})
		require.NoError(t, err)
		require.Equal(t, 20, b.load(t, "lost").Total)
	},

	// Loses the reply to a commit, and the server with it. That it cannot be asked is no answer;
	// once it is back, the same contents again are told as what has landed.
	"ACommitWhoseServerGoesAwayHasAnUnknownOutcome": func(t *testing.T, h *harness) {
		for version, write := range []string{"insert", "update"} {
			t.Run(write, func(t *testing.T) {
				t.Parallel()
				b := h.bundle(t).behind(t, quick)
				o := newOrder("o")
				for range version {
					b.commit(t, o, mongostore.Changes{})
				}
				b.leaves(write, 0)
				_, err := b.store.Commit(t.Context(), o, oneOfEach("e"))
				require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
				require.EqualValues(t, version, o.Version, "in memory")
				require.EqualValues(t, version+1, b.load(t, "o").Version, "it has landed")

				_, err = b.store.Commit(t.Context(), o, oneOfEach("e"))
				require.ErrorIs(t, err, mongostore.ErrUnknownOutcome, "again, while the server is still away")

				b.proxy.Refuse(false)
				res, err := b.store.Commit(longDeadline(t), o, oneOfEach("e"))
				require.NoError(t, err, "again, once it is back")
				require.EqualValues(t, version+1, res.Version)
				in, err := b.direct.Inspect(t.Context(), "o")
				require.NoError(t, err)
				require.EqualValues(t, version+1, in.Summary.Version)
				require.Len(t, in.Outbox, 1)
				require.Equal(t, res.OutboxSeqs[0], in.Outbox[0].Seq)
			})
		}
	},

	"AnUpdateWithARandomisedEncodingIsAppliedOnce": func(t *testing.T, h *harness) {
		b := h.bundle(t).behind(t, quick)
		b.create(t, "o")
		b.leaves("update", 3*time.Second) // longer than the first commit waits
		var o struct {
			mongostore.Header
			Total int    `json:"total"`
			Card  salted `json:"card"`
		}
		_, err := b.store.Update(t.Context(), "o", &o, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			o.Total++
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, 1, b.load(t, "o").Total)
	},

	// Does the same to an Update, whose fn must not run again: it could apply its event twice.
	"AnUpdateWhoseServerGoesAwayHasAnUnknownOutcome": func(t *testing.T, h *harness) {
		b := h.bundle(t).behind(t, quick)
		b.create(t, "o")
		b.leaves("update", 0)
		ctx, expire := context.WithCancel(t.Context())
		go func() {
			assert.Eventually(t, func() bool { return b.proxy.Replies().Cut > 0 }, mongotest.Timeout, time.Millisecond)
			time.AfterFunc(time.Second, expire) // time for Update to retry its commit
		}()
		runs := 0
		var o order
		_, err := b.store.Update(ctx, "o", &o, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			runs++
			o.Total++
			return nil
		})
		require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
		require.Equal(t, 1, runs)
		require.Equal(t, 1, b.load(t, "o").Total, "it has landed")
	},

	// Commits by a value that knows neither the numbers nor the event id that are stored. What
	// is sent is mended while the outcome is open, lands, and its reply is lost as well:
	// committed again, the result is that of what landed.
	"TheResultOfATryThatWasMendedWhileItWasOpen": func(t *testing.T, h *harness) {
		for name, block := range map[string]int{"numbers one by one": 0, "numbers in blocks": 10} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				blocks := func(c *mongostore.Config) { c.SeqBlock = block }
				b := h.bundle(t).behind(t, quick, blocks)
				emits := func(event string) mongostore.Changes {
					return mongostore.Changes{Processed: "e", Emits: emit(event).Emits}
				}
				_, err := b.store.Commit(longDeadline(t), newOrder("first, for its block"), emits("x"))
				require.NoError(t, err)
				_, err = b.with(t, blocks).Commit(t.Context(), newOrder("o"), emits("a"))
				require.NoError(t, err)
				cached := newOrder("o")
				cached.Version = 1
				var updates atomic.Int64
				b.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
					if m.Command == "update" {
						updates.Add(1)
						return mongotest.Cut
					}
					if m.Command == "find" && updates.Load() >= 2 {
						return mongotest.Cut
					}
					return mongotest.Pass
				})
				_, err = b.store.Commit(t.Context(), cached, emits("b"))
				require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
				b.proxy.OnReply(nil)
				res, err := b.store.Commit(longDeadline(t), cached, emits("b"))
				require.NoError(t, err)
				in := b.inspect(t, "o")
				require.Len(t, in.Outbox, 2)
				require.Equal(t, []int64{in.Outbox[1].Seq}, res.OutboxSeqs)
				require.Greater(t, in.Outbox[1].Seq, in.Outbox[0].Seq)
				require.True(t, res.Deduplicated, "the event id was there before")
			})
		}
	},

	// Creates a child, whose outcome stays open, and then the same child with other contents.
	"CreateChildAfterAnOpenTryWithOtherContents": func(t *testing.T, h *harness) {
		b := h.bundle(t).behind(t, quick)
		child := newOrder("c")
		child.ParentID = "p"
		b.unknown(t, child, mongostore.Changes{}, mongotest.Pass, mongotest.Cut)
		child.Total = 5 // a time stamp, say
		res, err := b.store.CreateChild(longDeadline(t), mongostore.SpawnEntry{ParentID: "p", ChildID: "c"}, child, mongostore.Changes{})
		require.NoError(t, err, "the child of this parent is there")
		require.True(t, res.Deduplicated)
		require.Zero(t, b.load(t, "c").Total, "as the first try made it")
	},

	// Commits again with timers and acks in another order, as an engine does that fills them
	// from maps: their order is none of the contents.
	"TimersAndAcksInAnotherOrderAreTheSameContents": func(t *testing.T, h *harness) {
		b := h.bundle(t).behind(t, quick)
		o := b.create(t, "o", arms(arm("a", 5), arm("b", 5)))
		contents := func() mongostore.Changes {
			ch := arms(arm("x", 5), arm("y", 5), mongostore.TimerOp{Path: "z", Cancel: true})
			for _, path := range []string{"a", "b"} {
				ch.Acks = append(ch.Acks, mongostore.Timer{ExecutionID: "o", Path: path, FireAt: at(5)})
			}
			for seq := range int64(3) {
				ch.Acks = append(ch.Acks, mongostore.OutboxEntry{ExecutionID: "o", Seq: 1 + seq}, mongostore.SpawnEntry{ParentID: "o", Seq: 1 + seq})
			}
			return ch
		}
		b.unknown(t, o, contents(), mongotest.Pass, mongotest.Cut)
		again := contents()
		slices.Reverse(again.Timers)
		slices.Reverse(again.Acks)
		res, err := b.store.Commit(longDeadline(t), o, again)
		require.NoError(t, err)
		require.EqualValues(t, 2, res.Version)
		require.EqualValues(t, 2, b.load(t, "o").Version)
		require.Len(t, b.inspect(t, "o").Timers, 2)
	},

	// Commits again with a timer of another path.
	"OtherTimersAfterAnUnknownOutcomeAreOtherContents": func(t *testing.T, h *harness) {
		b := h.bundle(t).behind(t, quick)
		o := newOrder("o")
		b.unknown(t, o, arms(arm("x", 5)), mongotest.Pass, mongotest.Cut)
		_, err := b.store.Commit(longDeadline(t), o, arms(arm("y", 5)))
		var conflict *mongostore.ConflictError
		require.ErrorAs(t, err, &conflict)
		require.True(t, conflict.Own)
	},

	// Commits again by a value that does not know all that stands in the document. What is sent
	// has the same bytes each time: else the caller would be told of a conflict with itself.
	"WhatIsKeptIsTheSameAfterAnUnknownOutcome": func(t *testing.T, h *harness) {
		for name, reply := range map[string]mongotest.Action{"landed": mongotest.Cut, "lost": mongotest.Pass} {
			for _, from := range []string{"loaded", "elsewhere"} {
				t.Run(name+" "+from, func(t *testing.T) {
					t.Parallel()
					b := h.bundle(t).behind(t, quick)
					newer := &wider{order: *newOrder("o"), Limit: 7}
					b.commit(t, newer, mongostore.Changes{})
					o := b.load(t, "o")
					if from == "elsewhere" {
						o = newOrder("o")
						o.Version = 1
					}
					for version := int64(2); version < 4; version++ {
						o.Total++
						request := mongotest.Pass
						if reply == mongotest.Pass {
							request = mongotest.Cut
						}
						b.unknown(t, o, mongostore.Changes{}, request, reply)
						copied := *o
						_, err := b.store.Commit(longDeadline(t), o, mongostore.Changes{})
						require.NoError(t, err)
						_, err = b.store.Commit(longDeadline(t), &copied, mongostore.Changes{})
						require.NoError(t, err, "the same once more")
						require.NoError(t, b.direct.Load(t.Context(), "o", newer))
						require.Equal(t, version, newer.Version)
						require.Equal(t, []int{int(version) - 1, 7}, []int{newer.Total, newer.Limit})
					}
				})
			}
		}
	},

	// Loses the reply to an Update, with eight commits on top of it. Neither the document's
	// memory of commits nor that of events tells then whether ours has landed: to run fn again
	// could apply it twice.
	"AnUpdateWhoseEventMayBeForgottenDoesNotRunAgain": func(t *testing.T, h *harness) {
		forgetful := func(c *mongostore.Config) { c.ProcessedMax = 1 }
		b := h.bundle(t).behind(t, forgetful)
		other := b.with(t, forgetful)
		b.create(t, "o")
		var once sync.Once
		b.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			action := mongotest.Pass
			if m.Command == "update" {
				once.Do(func() {
					action = mongotest.Cut
					for _, event := range numbered("other-", 8) {
						_, err := other.Update(context.Background(), "o", &order{}, mongostore.UpdateOptions{EventID: event}, func(*mongostore.Changes) error { return nil })
						assertNoError(t, err)
					}
				})
			}
			return action
		})
		runs := 0
		var o order
		_, err := b.store.Update(t.Context(), "o", &o, mongostore.UpdateOptions{EventID: "e"}, func(*mongostore.Changes) error {
			runs++
			o.Total++
			return nil
		})
		require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
		require.Equal(t, 1, runs)
		require.Equal(t, 1, b.load(t, "o").Total)
	},
}
