package mongostore

import (
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestEntryIDMatchesHarelForPathsWithoutColon(t *testing.T) {
	t.Parallel()
	at := time.Unix(5, 0).UTC()
	for id, e := range map[string]Entry{
		"timeout:job:1:retry:5.0": Timer{ExecutionID: "job:1", Path: "retry", FireAt: at},
		"timeout:job::5.0":        Timer{ExecutionID: "job", FireAt: at},
		"outbox:job:1:7":          OutboxEntry{ExecutionID: "job:1", Seq: 7},
		"spawn:job:1:7":           SpawnEntry{ParentID: "job:1", Seq: 7},
	} {
		require.Equal(t, id, e.EntryID())
	}
}

// The entries are built from a few similar fragments, to make ID collisions likely.
func TestEntryIDsAreUnique(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "computes for seconds")
	seed := rand.Uint64()
	r := rand.New(rand.NewPCG(seed, 0))
	parts := []string{"", "a", "1", "5.0", "outbox", "timeout", "1e+16", ":", ":", "::"}
	text := func() string {
		var b strings.Builder
		for range r.IntN(5) {
			b.WriteString(parts[r.IntN(len(parts))])
		}
		return b.String()
	}
	seen := map[string]Entry{}
	for range 200_000 {
		var e Entry
		switch r.IntN(4) {
		case 0:
			e = OutboxEntry{ExecutionID: text(), Seq: r.Int64N(3)}
		case 1:
			e = SpawnEntry{ParentID: text(), Seq: r.Int64N(3)}
		default:
			e = Timer{ExecutionID: text(), Path: text(), FireAt: time.Unix([]int64{0, 1, 5, 2e11}[r.IntN(4)], 0).UTC()}
		}
		other, again := seen[e.EntryID()]
		if again && !sameEntry(e, other) {
			t.Fatalf("seed %d: EntryID %q is shared by %+v and %+v", seed, e.EntryID(), e, other)
		}
		seen[e.EntryID()] = e
	}
}

func sameEntry(a, b Entry) bool {
	x, _ := entryKeyOf(a)
	y, _ := entryKeyOf(b)
	return reflect.DeepEqual(x, y)
}
