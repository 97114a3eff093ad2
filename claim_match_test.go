package mongostore

import (
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// interference is a change to the first execution of a backlog, by another process.
type interference struct {
	completion
	form        string // of the statement that must notice the change, in a large batch
	wantPending int    // entries that the execution has left after its lease is completed
}

func committing(changes Changes) func(*backlog, Entry) {
	return func(b *backlog, _ Entry) { b.commitToFirst(changes) }
}

func removeEntry(b *backlog, e Entry) {
	switch e := e.(type) {
	case Timer:
		require.NoError(b.t, b.other.DeleteTimer(b.t.Context(), e))
	case OutboxEntry:
		require.NoError(b.t, b.other.AckOutbox(b.t.Context(), e))
	}
}

func buryEntry(b *backlog, e Entry) {
	require.NoError(b.t, b.other.Bury(b.t.Context(), e, errors.New("buried")))
}

// reuseSequenceNumber imitates a commit after the counters were restored from a backup.
func reuseSequenceNumber(b *backlog, first Entry) {
	b.commitToFirst(Changes{Acks: []Entry{first}, Emits: []Emit{{Event: 2}}})
	b.editFirst("$set", "outbox.0.seq", b.pending(1)[0].(OutboxEntry).Seq)
}

// recreateWithSecondTimer leaves the version unchanged, so only the commit ID shows the change.
func recreateWithSecondTimer(b *backlog, _ Entry) {
	require.NoError(b.t, b.other.Delete(b.t.Context(), backlogID(0), 1))
	_, err := b.other.Commit(b.t.Context(), &fuzzExecution{Header: Header{ID: backlogID(0)}}, singleTimer(1))
	require.NoError(b.t, err)
}

// burySecondTimerInFirst gives the first execution a dead letter that equals the second execution's timer.
func burySecondTimerInFirst(b *backlog) {
	b.commitToFirst(singleTimer(1))
	buryEntry(b, b.pending(0)[0])
	b.commitToFirst(singleTimer(0))
}

// swapForDeadLetter replaces the first execution's timer without a commit.
func swapForDeadLetter(b *backlog, first Entry) {
	removeEntry(b, first)
	n, err := b.other.Requeue(b.t.Context(), Timer{ExecutionID: backlogID(0), Path: "Wait", FireAt: dueTime(1)})
	require.NoError(b.t, err)
	require.Equal(b.t, 1, n)
}

// interferences returns the changes that both a claim and a completion must notice.
func interferences() map[string]interference {
	return map[string]interference{
		"TimerCancelled":        {completion{changes: singleTimer, meddle: committing(cancelTimer("Wait"))}, byCommit, 0},
		"TimerDeleted":          {completion{changes: singleTimer, meddle: removeEntry}, byCommit, 0},
		"TimerBuried":           {completion{changes: singleTimer, meddle: buryEntry}, byCommit, 0},
		"TimerPostponed":        {completion{changes: singleTimer, meddle: committing(arm("Wait", backlogStart.Add(time.Hour)))}, byCommit, 1},
		"TimerOfOtherExecution": {completion{changes: singleTimer, meddle: committing(singleTimer(1))}, byCommit, 1},
		"TimerRequeued":         {completion{changes: singleTimer, prepare: burySecondTimerInFirst, meddle: swapForDeadLetter}, byEntries, 1},
		"NewEvent":              {completion{changes: singleTimer, meddle: committing(singleEvent(0))}, byCommit, 1},
		"SequenceNumberReused":  {completion{changes: singleEvent, meddle: reuseSequenceNumber}, byCommit, 1},
	}
}

func TestClaimReturnsNoStaleEntry(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	cases := interferences()
	cases["EventAcked"] = interference{completion: completion{changes: singleEvent, meddle: removeEntry}, form: byCommit}
	cases["ExecutionRecreated"] = interference{completion: completion{changes: singleTimer, meddle: recreateWithSecondTimer}, form: byCommit}
	for name, c := range cases {
		forBothBatchSizes(t, name, func(t *testing.T, b *backlog) {
			first := c.start(b)
			b.afterRead = sync.OnceFunc(func() { c.meddle(b, first) })
			leases := b.claim()
			require.Equal(t, []string{b.form(c.form)}, b.statementForms())
			require.NotContains(t, executionIDs(leases), backlogID(0))
			require.Len(t, leases, b.size-1)
			require.Empty(t, document.LeaseOf(b.doc(0)).Token)
		})
	}
}

// ackAndArmAgain acks the first execution's timer under its lease, and sets an identical one.
func ackAndArmAgain(b *backlog, first Entry) {
	timer := first.(Timer)
	timer.Token = document.LeaseOf(b.doc(0)).Token
	b.commitToFirst(Changes{Acks: []Entry{timer}, Timers: []TimerOp{{Path: timer.Path, FireAt: timer.FireAt}}})
}

func TestCompletionRemovesNoUndeliveredEntry(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	newTimer := committing(arm("New", dueTime(0)))
	cases := interferences()
	cases["NewTimer"] = interference{completion{changes: singleTimer, meddle: newTimer}, byCommit, 1}
	cases["NewTimerAfterEvent"] = interference{completion{changes: singleEvent, meddle: newTimer}, byCommit, 1}
	cases["TimerAckedAndArmedAgain"] = interference{completion{changes: singleTimer, meddle: ackAndArmAgain}, byCommit, 1}
	cases["PipelineTimerAckedAndArmedAgain"] = interference{completion{changes: timerAndLaterTimer, meddle: ackAndArmAgain}, byIDOnly, 2}
	cases["PipelineTimerOfOtherExecution"] = interference{completion{changes: timerAndLaterTimer, meddle: committing(singleTimer(1))}, byIDOnly, 2}
	cases["PipelineTimerBuried"] = interference{completion{changes: timerAndLaterTimer, meddle: buryEntry}, byIDOnly, 1}
	for name, c := range cases {
		forBothBatchSizes(t, name, func(t *testing.T, b *backlog) {
			want := c.runWithPipelines(b)
			forms, states := c.runWithRelay(b)
			require.Equal(t, b.form(c.form), forms[0])
			require.Equal(t, c.wantPending, states[0].numPending())
			require.Empty(t, states[0].Dead, "an entry that was delivered must not stay as a dead letter")
			require.Equal(t, want, states)
		})
	}
}

// releaseAll makes the leased executions due again, in their old order.
func (b *backlog) releaseAll() {
	reset := bson.M{"lease": "$$REMOVE", "due_at": bson.M{"$min": bson.A{"$due_at", "$timer_at"}}}
	_, err := b.executions.UpdateMany(b.t.Context(), bson.D{}, bson.A{bson.M{"$set": reset}})
	require.NoError(b.t, err)
}

// The first execution gets a commit between every read and write of a claim.
func TestBusyExecutionIsClaimedAfterMiss(t *testing.T) {
	t.Parallel()
	const nextHeadRead, afterPause = (maxSecondsBetweenQueueHeadReads + 1) * time.Second, (matchByCommitPauseSeconds + 1) * time.Second
	noEntries := func(int) Changes { return Changes{} }
	postponeLaterTimer := func(n int) Changes { return arm("Later", backlogStart.Add(time.Duration(n)*time.Hour)) }
	for name, c := range map[string]struct {
		size            int
		changes, commit func(int) Changes
		betweenClaims   time.Duration
		wantForms       [3]string // of the miss, of the next claim, and after the pause
	}{
		"Event":               {largeBatch, singleEvent, noEntries, nextHeadRead, [3]string{byCommit, byEntries, byCommit}},
		"Timer":               {largeBatch, singleTimer, noEntries, nextHeadRead, [3]string{byCommit, byEntries, byCommit}},
		"RareClaims":          {largeBatch, singleTimer, noEntries, afterPause, [3]string{byCommit, byEntries, byCommit}},
		"LaterTimerPostponed": {smallBatch, timerAndLaterTimer, postponeLaterTimer, nextHeadRead, [3]string{byEntries, byIDOnly, byEntries}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b, commits := newBacklog(t, c.size), 1
			b.fill(t.Context(), c.changes)
			b.afterRead = func() {
				commits++
				b.commitToFirst(c.commit(commits))
			}
			require.NotContains(t, executionIDs(b.claim()), backlogID(0))
			require.Equal(t, c.wantForms[0], b.statementForms()[0])

			b.releaseAll()
			b.advance(c.betweenClaims)
			require.Contains(t, executionIDs(b.claim()), backlogID(0))
			require.Equal(t, c.wantForms[1], b.statementForms()[0])

			b.releaseAll()
			b.advance(afterPause)
			b.afterRead = nil
			require.Len(t, b.claim(), b.size)
			require.Equal(t, c.wantForms[2], b.statementForms()[0])
		})
	}
}

// The statements must find their executions by _id, although many more are due.
func TestBatchedClaimAndCompletionUseIDIndex(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	b := newBacklogIn(t, 3*largeBatch, mongotest.Standalone(t).Database) // a reused database can have other plans
	require.NoError(t, b.other.Setup(t.Context()))
	for name, changes := range map[string]func(int) Changes{"event": singleEvent, "timer": singleTimer, "later timer": timerAndLaterTimer} {
		_, err := b.executions.DeleteMany(t.Context(), bson.D{})
		require.NoError(t, err)
		b.fill(t.Context(), changes)
		for _, size := range []int{smallBatch, largeBatch} {
			claim, complete := b.captureClaimAndCompletion(size)
			b.requireCostOfBatch(claim, size, name)
			b.requireCostOfBatch(complete, size, name)
		}
	}
}

// captureClaimAndCompletion claims and completes size executions, and returns the two updates.
func (b *backlog) captureClaimAndCompletion(size int) (claim, complete bson.Raw) {
	b.sent.Reset()
	leases, err := b.store.Claim(b.t.Context(), ClaimOptions{Limit: size})
	require.NoError(b.t, err)
	var updates []leaseFinishUpdate
	for _, l := range leases {
		keys := storedKeysOfEntries(l.entries())
		updates = append(updates, leaseFinishUpdate{ackedKeys: keys, newLeaseExpr: document.NoLease, acksAllEntries: canCompleteWithoutUpdatePipeline(l, keys)})
	}
	_, err = b.store.finishLeases(b.t.Context(), leases, updates, b.store.now())
	require.NoError(b.t, err)
	require.Equal(b.t, []string{"find", "update", "update"}, b.sent.Names())
	require.Equal(b.t, size == largeBatch && updates[0].acksAllEntries, slices.Equal(b.statementForms(), []string{byCommit, byCommit}))
	return b.sent.Commands()[1].Body, b.sent.Commands()[2].Body
}

func (b *backlog) requireCostOfBatch(update bson.Raw, size int, name string) {
	require.Equal(b.t, "_id", update.Lookup("updates", "0", "hint").Document().Index(0).Key(), name)
	totals := mongotest.Explain(b.t, b.executions.Database(), update)
	require.False(b.t, totals.CollectionScan(), name)
	require.LessOrEqual(b.t, totals.KeysExamined, int64(2*size+1), name)
	require.EqualValues(b.t, size, totals.DocsExamined, name)
}
