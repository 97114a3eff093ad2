package groupcommit

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore/internal/mongox"
)

func TestAnswersOfASharedCommand(t *testing.T) {
	t.Parallel()
	writeErrors := func(codes ...int) (errs []mongo.BulkWriteError) {
		for i, code := range codes {
			errs = append(errs, mongo.BulkWriteError{WriteError: mongo.WriteError{Index: 2 * i, Code: code}})
		}
		return errs
	}
	lost, away := mongo.CommandError{Labels: []string{"NetworkError"}}, topology.ServerSelectionError{}
	unsure := mongo.BulkWriteException{WriteConcernError: &mongo.WriteConcernError{Code: 64}, WriteErrors: writeErrors(mongox.CodeImmutableField)}
	applied, refused := Answer{Matched: true}, Answer{Refused: true}
	for name, c := range map[string]struct {
		res  *mongo.BulkWriteResult
		err  error
		want []Answer
	}{
		"all applied":             {nil, nil, []Answer{applied, applied, applied}},
		"one was inserted":        {&mongo.BulkWriteResult{UpsertedIDs: map[int64]any{1: ""}}, nil, []Answer{applied, refused, applied}},
		"one matches nothing":     {nil, mongo.BulkWriteException{WriteErrors: writeErrors(mongox.CodeImmutableField)}, []Answer{{}, applied, applied}},
		"one of two is refused":   {nil, mongo.BulkWriteException{WriteErrors: writeErrors(mongox.CodeImmutableField, mongox.CodeTypeMismatch)}, []Answer{{}, applied, refused}},
		"the reply is lost":       {nil, lost, []Answer{{Err: lost}, {Err: lost}, {Err: lost}}},
		"no server is found":      {nil, away, []Answer{refused, refused, refused}},
		"not as durable as asked": {nil, unsure, []Answer{{Err: unsure}, {Err: unsure}, {Err: unsure}}},
		"no right to upsert":      {nil, mongo.CommandError{Code: mongox.CodeUnauthorized}, []Answer{refused, refused, refused}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			require.Equal(t, c.want, answers(3, c.res, c.err))
		})
	}
}
