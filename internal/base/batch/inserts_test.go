package batch

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/topology"

	"github.com/execstore/mongostore/internal/base/mongox"
)

func TestSplitInsertReply(t *testing.T) {
	t.Parallel()
	secondFails := func(code int) mongo.BulkWriteException {
		return mongo.BulkWriteException{WriteErrors: []mongo.BulkWriteError{{WriteError: mongo.WriteError{Index: 1, Code: code}}}}
	}
	const duplicateKey, interrupted = 11000, mongox.CodeInterrupted
	concernErr, rejected := secondFails(duplicateKey), mongo.CommandError{Code: mongox.CodeUnauthorized}
	concernErr.WriteConcernError = &mongo.WriteConcernError{Code: 64}
	sharedConcernErr := mongo.BulkWriteException{WriteConcernError: concernErr.WriteConcernError, WriteErrors: []mongo.BulkWriteError{}}
	blocked, noServer := &mongox.BlockedError{Index: 1}, topology.ServerSelectionError{}
	inserted, alone := Result[bool]{Value: true}, Result[bool]{SendAlone: true}
	for name, c := range map[string]struct {
		err  error
		want []Result[bool]
	}{
		"all inserted":        {nil, []Result[bool]{inserted, inserted}},
		"duplicate key":       {secondFails(duplicateKey), []Result[bool]{inserted, {}}},
		"one is rejected":     {secondFails(mongox.CodeBadValue), []Result[bool]{inserted, alone}},
		"interrupted":         {secondFails(interrupted), []Result[bool]{{Err: secondFails(interrupted)}, {Err: secondFails(interrupted)}}},
		"write concern error": {concernErr, []Result[bool]{{Err: sharedConcernErr}, {Err: sharedConcernErr}}},
		"command is rejected": {rejected, []Result[bool]{{Err: rejected}, {Err: rejected}}},
		"no server is found":  {noServer, []Result[bool]{{SendAlone: true, Err: noServer}, {SendAlone: true, Err: noServer}}},
		"second is locked":    {blocked, []Result[bool]{{Err: blocked}, alone}},
	} {
		require.Equal(t, c.want, splitInsertReply(2, c.err), name)
	}
}
