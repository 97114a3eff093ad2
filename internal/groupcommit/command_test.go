package groupcommit

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore/internal/mongox"
)

func TestSplitBulkResult(t *testing.T) {
	t.Parallel()
	writeErrors := func(codes ...int) (errs []mongo.BulkWriteError) {
		for i, code := range codes {
			errs = append(errs, mongo.BulkWriteError{WriteError: mongo.WriteError{Index: 2 * i, Code: code}})
		}
		return errs
	}
	lost, noServer := mongo.CommandError{Labels: []string{"NetworkError"}}, topology.ServerSelectionError{}
	concernErr := mongo.BulkWriteException{WriteConcernError: &mongo.WriteConcernError{Code: 64}, WriteErrors: writeErrors(mongox.CodeImmutableField)}
	applied, rejected := Result{Matched: true}, Result{Rejected: true}
	for name, c := range map[string]struct {
		res  *mongo.BulkWriteResult
		err  error
		want []Result
	}{
		"all applied":            {nil, nil, []Result{applied, applied, applied}},
		"one was inserted":       {&mongo.BulkWriteResult{UpsertedIDs: map[int64]any{1: ""}}, nil, []Result{applied, rejected, applied}},
		"one matches nothing":    {nil, mongo.BulkWriteException{WriteErrors: writeErrors(mongox.CodeImmutableField)}, []Result{{}, applied, applied}},
		"one of two is rejected": {nil, mongo.BulkWriteException{WriteErrors: writeErrors(mongox.CodeImmutableField, mongox.CodeTypeMismatch)}, []Result{{}, applied, rejected}},
		"the reply is lost":      {nil, lost, []Result{{Err: lost}, {Err: lost}, {Err: lost}}},
		"no server is found":     {nil, noServer, []Result{rejected, rejected, rejected}},
		"write concern error":    {nil, concernErr, []Result{{Err: concernErr}, {Err: concernErr}, {Err: concernErr}}},
		"no privilege to upsert": {nil, mongo.CommandError{Code: mongox.CodeUnauthorized}, []Result{rejected, rejected, rejected}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			require.Equal(t, c.want, splitBulkResult(3, c.res, c.err))
		})
	}
}
