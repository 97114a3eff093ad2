package readahead

import (
	"context"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// The tests with a server are in tests/costs. These need more executions than a quick test can store.

const pageSize = 500

// endlessQueue has ever more executions with one due time. They are numbered from 0, in the order of the index.
type endlessQueue struct {
	claimed   map[int]bool
	headScans int // queries that start at the first key with that due time
}

func tiedDocument(id string) bson.Raw {
	return rawbson.MustMarshal(bson.D{{Key: "_id", Value: id}, {Key: "due_at", Value: 1.0}})
}

func (q *endlessQueue) find(_ context.Context, query document.Query) (docs []bson.Raw, err error) {
	filter := rawbson.MustMarshal(query.Filter)
	if !filter.Lookup("due_at", "$lt").IsZero() {
		return nil, nil
	}
	if ids, ok := filter.Lookup("_id", "$in").ArrayOK(); ok {
		for id := range rawbson.Elements(bson.Raw(ids)) {
			docs = append(docs, tiedDocument(id.Value().StringValue()))
		}
		return docs, nil
	}
	q.headScans++
	for i := 0; len(docs) < query.Limit; i++ {
		if !q.claimed[i] {
			docs = append(docs, tiedDocument(strconv.Itoa(i)))
		}
	}
	return docs, nil
}

// claim claims n executions at the given time, and returns their numbers.
func (q *endlessQueue) claim(t *testing.T, r *Reader, now float64, n int) (numbers []int) {
	t.Helper()
	for len(numbers) < n {
		docs, err := r.Read(t.Context(), q.find, now, nil, document.DueRange{Limit: pageSize})
		require.NoError(t, err)
		for _, doc := range docs {
			i, err := strconv.Atoi(doc.Lookup("_id").StringValue())
			require.NoError(t, err)
			q.claimed[i], numbers = true, append(numbers, i)
		}
	}
	return numbers
}

func TestHeadIsScannedOncePerListOfIDs(t *testing.T) {
	t.Parallel()
	q, r := &endlessQueue{claimed: map[int]bool{}}, &Reader{}
	q.claim(t, r, 1000, 2*maxIDs)
	q.headScans = 0
	q.claim(t, r, 1000, 3*(maxIDs-pageSize))
	require.Equal(t, 3, q.headScans)
	require.False(t, q.claimed[MinTies], "without the stopper, each query for earlier due times would scan the head")
}

func TestExpiredLeaseIsClaimedOnceTheIDsAreOld(t *testing.T) {
	t.Parallel()
	q, r := &endlessQueue{claimed: map[int]bool{}}, &Reader{}
	q.claim(t, r, 1000, 2*MinTies+pageSize)
	const expired = MinTies + 7
	delete(q.claimed, expired)
	require.Contains(t, q.claim(t, r, 1000+MaxAgeSeconds+1, pageSize), expired)
}

func TestStopperDoesNotStarve(t *testing.T) {
	t.Parallel()
	q, r := &endlessQueue{claimed: map[int]bool{}}, &Reader{}
	q.claim(t, r, 1000, 2*MinTies)
	require.NotContains(t, q.claim(t, r, 1000+MaxStopperSeconds, MinTies), MinTies)
	require.Contains(t, q.claim(t, r, 1000+MaxStopperSeconds+1, pageSize), MinTies)
}
