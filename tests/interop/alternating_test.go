package interop

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

const (
	rounds   = 100 // commits by each of harel and Go
	sharedID = "shared"
)

// testAlternatingCommits alternates commits to one execution between Go and harel, with events, spawns,
// timers, processed event IDs and trace steps.
func testAlternatingCommits(t *testing.T, b *fixture) {
	alt := &alternation{fixture: b}
	for round := range rounds {
		alt.whileAdopting(t, func() { alt.commitFromGo(t, round) })
		require.Len(t, b.list(t, mongostore.ListOptions{Statuses: []string{"RUNNING"}}), 1, "Adopt must not overwrite a concurrent commit")
		if round%10 >= 8 { // two consecutive rounds cover both branches of ackFromGo
			alt.requireRecentTrace(t)
		}
		alt.whileAdopting(t, func() { alt.commitFromHarel(t, round) })
		if round%10 == 9 {
			alt.requireRecentTrace(t)
			alt.requireStaleCommitsFail(t)
			alt.requireAgreement(t, round)
		}
	}
	exe := b.load(t, sharedID)
	require.EqualValues(t, 2*rounds, exe.Version)
	for _, name := range alt.commitNames {
		alt.requireApplied(t, exe, name)
	}
	b.damage.requireNone(t)
}

// alternation tracks the commits made so far by testAlternatingCommits.
type alternation struct {
	*fixture
	commitNames []string // names of the commits so far, in order
	outboxSeq   int64    // highest sequence number so far
	spawnSeq    int64
}

// nextName records and returns a commit's name, which is used as its event ID, trace step and context key.
func (s *alternation) nextName(side string, round int) string {
	name := fmt.Sprintf("%s-%03d", side, round)
	s.commitNames = append(s.commitNames, name)
	return name
}

// commitFromGo acknowledges harel's pending entries and commits new ones.
func (s *alternation) commitFromGo(t *testing.T, round int) {
	t.Helper()
	name := s.nextName("go", round)
	var exe Execution
	if round == 0 {
		exe.Header = mongostore.Header{ID: sharedID, DefinitionID: "Shared", ParentID: "family"}
		exe.Context = json.RawMessage(`{"float":1.0,"huge":1180591620717411303424}`)
	} else {
		seen, err := s.store.LoadForEvent(t.Context(), sharedID, name, &exe)
		require.NoError(t, err)
		require.False(t, seen)
		require.Equal(t, fmt.Sprintf("Harel.%d", round-1), exe.ActivePath, "harel's commit must be visible without Adopt")
	}
	exe.Status, exe.ActivePath = "RUNNING", fmt.Sprintf("Go.%d", round)
	exe.Context = withField(exe.Context, name, "1.0")
	ch := mongostore.Changes{
		Emits:     []mongostore.Emit{{TargetID: sharedID, Event: Event{ID: name, Kind: "Go"}}, {Event: Event{ID: name + "x", Kind: "Go"}}},
		Spawns:    []mongostore.Spawn{{ChildID: name, RootPath: "A", Input: bson.D{{Key: "a.b", Value: 1.0}}}},
		Timers:    []mongostore.TimerOp{{Path: "Both.Sides", FireAt: dueAt.Add(time.Duration(round) * time.Second)}, {Path: "Harel.Own", Cancel: true}},
		Processed: name,
		Trace:     bson.D{{Key: "event_kind", Value: name}},
	}
	s.ackFromGo(t, round, &ch)
	res, err := s.store.Commit(t.Context(), &exe, ch)
	require.NoError(t, err)
	require.EqualValues(t, len(s.commitNames), res.Version)
	require.False(t, res.Deduplicated)
	s.requireIncreasing(t, &s.outboxSeq, res.OutboxSeqs...)
	s.requireIncreasing(t, &s.spawnSeq, res.SpawnSeqs...)
}

// ackFromGo acknowledges harel's pending entries: directly in even rounds, and through ch in odd rounds.
func (s *alternation) ackFromGo(t *testing.T, round int, ch *mongostore.Changes) {
	t.Helper()
	outbox, err := s.store.PendingOutbox(t.Context(), 0)
	require.NoError(t, err)
	spawns, err := s.store.PendingSpawns(t.Context(), 0)
	require.NoError(t, err)
	if round%2 == 0 {
		require.NoError(t, s.store.AckOutbox(t.Context(), outbox...))
		require.NoError(t, s.store.AckSpawn(t.Context(), spawns...))
		return
	}
	for _, e := range outbox {
		require.Equal(t, "harel", decodeEvent(t, string(e.Event)).Kind)
		ch.Acks = append(ch.Acks, e)
	}
	for _, e := range spawns {
		ch.Acks = append(ch.Acks, e)
	}
	require.Len(t, ch.Acks, 3)
}

// whileAdopting calls commit concurrently with Adopt.
func (s *alternation) whileAdopting(t *testing.T, commit func()) {
	t.Helper()
	adopted := make(chan error, 1)
	go func() {
		_, err := s.store.Adopt(t.Context())
		adopted <- err
	}()
	commit()
	require.NoError(t, <-adopted)
}

// commitFromHarel commits new entries through harel and acknowledges those written by Go.
func (s *alternation) commitFromHarel(t *testing.T, round int) {
	t.Helper()
	name := s.nextName("harel", round)
	data, seen := s.harel.loadForEvent(sharedID, name)
	require.False(t, seen)
	exe := decodeSnapshot(t, data)
	require.Equal(t, fmt.Sprintf("Go.%d", round), exe.ActivePath)
	require.Equal(t, "family", exe.ParentID)
	exe.Status, exe.ActivePath = "SUSPENDED", fmt.Sprintf("Harel.%d", round)
	exe.Context = withField(exe.Context, name, "1.0")
	target, event := sharedID, fmt.Sprintf(`{"id":%q,"kind":"harel","created_time":null,"received_time":null,"data":{}}`, name)
	done := s.harel.commit(harelCommit{
		Data:      encodeSnapshot(t, exe),
		Emits:     [][2]*string{{&target, &event}, {nil, &event}},
		Processed: &name,
		Timers:    []harelTimer{{"schedule", "Harel.Own", Seconds(dueAt) + float64(round)}, {"cancel", "Both.Sides", 0}},
		Spawns:    [][3]any{{name, "A", args{"a.b": 1.5}}},
		Trace:     args{"event_kind": name},
	})
	require.EqualValues(t, len(s.commitNames), done.Version)
	s.requireIncreasing(t, &s.outboxSeq, done.Seqs...)
	s.ackFromHarel(t)
}

// ackFromHarel acknowledges the pending entries written by Go.
func (s *alternation) ackFromHarel(t *testing.T) {
	t.Helper()
	for _, e := range s.harel.pendingOutbox() {
		if decodeEvent(t, e.Event).Kind == "Go" {
			s.harel.call("ack_outbox", args{"seq": e.Seq}, nil)
		}
	}
	for _, e := range s.harel.pendingSpawns() {
		if e.ChildID[:2] == "go" {
			s.harel.call("ack_spawn", args{"seq": e.Seq}, nil)
		} else {
			s.requireIncreasing(t, &s.spawnSeq, e.Seq)
		}
	}
}

func decodeEvent(t *testing.T, text string) (event Event) {
	t.Helper()
	require.NoError(t, json.Unmarshal([]byte(text), &event))
	return event
}

func (s *alternation) requireIncreasing(t *testing.T, highest *int64, seqs ...int64) {
	t.Helper()
	for _, seq := range seqs {
		require.Greater(t, seq, *highest)
		*highest = seq
	}
}

// requireStaleCommitsFail checks that both mongostore and harel reject a commit with an outdated version.
func (s *alternation) requireStaleCommitsFail(t *testing.T) {
	t.Helper()
	exe, snapshot := s.load(t, sharedID), s.harel.load(sharedID)
	exe.Version -= 2
	_, err := s.store.Commit(t.Context(), exe, mongostore.Changes{Processed: "stale"})
	require.ErrorIs(t, err, mongostore.ErrConflict)
	old := decodeSnapshot(t, snapshot)
	old.Version--
	_, err = s.harel.tryCommit(harelCommit{Data: encodeSnapshot(t, old)})
	require.ErrorContains(t, err, "conflict")
	require.False(t, s.harel.isProcessed(sharedID, "stale"))
}

// requireApplied checks that the named commit is in the snapshot and that its event is processed.
func (s *alternation) requireApplied(t *testing.T, exe *Execution, name string) {
	t.Helper()
	require.Contains(t, string(exe.Context), `"`+name+`":1.0`)
	require.True(t, s.harel.isProcessed(sharedID, name))
	seen, err := s.store.IsProcessed(t.Context(), sharedID, name)
	require.NoError(t, err)
	require.True(t, seen)
}

// requireRecentTrace checks that the trace holds the last traceMax steps, in commit order.
func (s *alternation) requireRecentTrace(t *testing.T) {
	t.Helper()
	steps := []string{}
	for _, step := range s.requireSameTrace(t, sharedID) {
		steps = append(steps, step.Lookup("event_kind").StringValue())
	}
	require.Equal(t, s.commitNames[max(0, len(s.commitNames)-traceMax):], steps)
}

// requireAgreement checks that harel and mongostore both read the committed state.
func (s *alternation) requireAgreement(t *testing.T, round int) {
	t.Helper()
	exe := s.load(t, sharedID)
	requireSameSnapshot(t, s.harel.load(sharedID), encodeSnapshot(t, exe))
	for _, name := range s.commitNames[max(0, len(s.commitNames)-20):] {
		s.requireApplied(t, exe, name)
	}
	outbox, spawns := s.requireSamePending(t)
	require.Len(t, outbox, 2, "only the events of harel's last commit may be pending")
	require.Len(t, spawns, 1)
	_, err := s.store.Adopt(t.Context())
	require.NoError(t, err)
	timers := s.requireSameTimers(t, farFuture)
	require.Len(t, timers, 1)
	require.Equal(t, "Harel.Own", timers[0].Path)
	require.Equal(t, Seconds(dueAt)+float64(round), Seconds(timers[0].FireAt))
	for _, filter := range []mongostore.ListOptions{{}, {Statuses: []string{"SUSPENDED"}}, {ParentID: "family"}} {
		requireSameRows(t, s.harel.list(nil), s.list(t, filter))
	}
	require.Empty(t, s.list(t, mongostore.ListOptions{Statuses: []string{"RUNNING"}}))
}

// testConcurrentCommits races harel and Go on one execution, retrying on conflict, until harel has made its
// commits. No commit may be lost or applied twice.
func testConcurrentCommits(t *testing.T, b *fixture) {
	const harelCommits = 50
	created := &Execution{Header: mongostore.Header{ID: sharedID, DefinitionID: "Shared", Status: "RUNNING"}, Context: json.RawMessage(`{}`)}
	_, err := b.store.Commit(t.Context(), created, mongostore.Changes{})
	require.NoError(t, err)

	var conflicts int
	ended := make(chan error, 1)
	go func() { ended <- b.harel.tryCall("add", args{"id": sharedID, "times": harelCommits}, &conflicts) }()
	goCommits, attempts, running := 0, 0, true
	for ; running; goCommits++ {
		attempts += b.addFromGo(t, fmt.Sprintf("go-%d", goCommits))
		select {
		case err := <-ended:
			require.NoError(t, err)
			running = false
		default:
		}
	}
	require.Positive(t, conflicts+attempts-goCommits, "the writers never conflicted")

	exe := b.load(t, sharedID)
	require.EqualValues(t, 1+goCommits+harelCommits, exe.Version)
	outbox, err := b.store.PendingOutbox(t.Context(), goCommits+harelCommits+1) // one more would be a duplicate
	require.NoError(t, err)
	require.Len(t, outbox, goCommits+harelCommits)
	require.Len(t, b.harel.pendingOutbox(), goCommits+harelCommits)
	seqs, events := map[int64]bool{}, map[string]bool{}
	for _, e := range outbox {
		event := decodeEvent(t, string(e.Event))
		seqs[e.Seq], events[event.ID] = true, true
		require.Contains(t, string(exe.Context), `"`+event.ID+`"`)
	}
	require.Len(t, seqs, goCommits+harelCommits, "sequence numbers must be unique")
	require.Len(t, events, goCommits+harelCommits, "each event must be stored once")
	require.GreaterOrEqual(t, b.counterDocuments(t)["outbox"], int64(goCommits+harelCommits))
}

// addFromGo commits one event and returns the number of attempts.
func (b *fixture) addFromGo(t *testing.T, name string) (attempts int) {
	t.Helper()
	var exe Execution
	_, err := b.store.Update(t.Context(), sharedID, &exe, mongostore.UpdateOptions{EventID: name}, func(ch *mongostore.Changes) error {
		attempts++
		exe.Context = withField(exe.Context, name, "1")
		ch.Emits = []mongostore.Emit{{Event: Event{ID: name, Kind: "Go"}}}
		return nil
	})
	require.NoError(t, err)
	return attempts
}
