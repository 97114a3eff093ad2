package batch

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore/internal/base/mongox"
)

func TestSplitUpdateReply(t *testing.T) {
	t.Parallel()
	writeErrors := func(codes ...int) (errs []mongo.BulkWriteError) {
		for i, code := range codes {
			errs = append(errs, mongo.BulkWriteError{WriteError: mongo.WriteError{Index: 2 * i, Code: code}})
		}
		return errs
	}
	lost, noServer := mongo.CommandError{Labels: []string{"NetworkError"}}, topology.ServerSelectionError{}
	concernErr := mongo.BulkWriteException{WriteConcernError: &mongo.WriteConcernError{Code: 64}, WriteErrors: writeErrors(mongox.CodeImmutableField)}
	sharedConcernErr := mongo.BulkWriteException{WriteConcernError: concernErr.WriteConcernError, WriteErrors: []mongo.BulkWriteError{}}
	applied, rejected := Result[bool]{Value: true}, Result[bool]{SendAlone: true}
	for name, c := range map[string]struct {
		res  *mongo.BulkWriteResult
		err  error
		want []Result[bool]
	}{
		"all applied":            {nil, nil, []Result[bool]{applied, applied, applied}},
		"one was inserted":       {&mongo.BulkWriteResult{UpsertedIDs: map[int64]any{1: ""}}, nil, []Result[bool]{applied, rejected, applied}},
		"one matches nothing":    {nil, mongo.BulkWriteException{WriteErrors: writeErrors(mongox.CodeImmutableField)}, []Result[bool]{{}, applied, applied}},
		"one of two is rejected": {nil, mongo.BulkWriteException{WriteErrors: writeErrors(mongox.CodeImmutableField, mongox.CodeTypeMismatch)}, []Result[bool]{{}, applied, rejected}},
		"the reply is lost":      {nil, lost, []Result[bool]{{Err: lost}, {Err: lost}, {Err: lost}}},
		"no server is found":     {nil, noServer, slices.Repeat([]Result[bool]{{SendAlone: true, Err: noServer}}, 3)},
		"write concern error":    {nil, concernErr, slices.Repeat([]Result[bool]{{Err: sharedConcernErr}}, 3)},
		"a quota is exceeded":    {nil, mongo.CommandError{Code: 8000}, slices.Repeat([]Result[bool]{{Err: ErrRejected}}, 3)},
		"no privilege to upsert": {nil, mongo.CommandError{Code: mongox.CodeUnauthorized}, []Result[bool]{rejected, rejected, rejected}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			require.Equal(t, c.want, splitUpdateReply(3, c.res, c.err))
		})
	}
}
