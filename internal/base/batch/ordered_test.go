package batch

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

func TestOrderedReplyConfirmsOnlyTheSeriesBeforeARejectedDocument(t *testing.T) {
	t.Parallel()
	duplicateAt := func(index int) mongo.BulkWriteException {
		return mongo.BulkWriteException{WriteErrors: []mongo.BulkWriteError{{WriteError: mongo.WriteError{Index: index, Code: 11000}}}}
	}
	unconfirmed := duplicateAt(2)
	unconfirmed.WriteConcernError = &mongo.WriteConcernError{Code: 64}
	for name, tt := range map[string]struct {
		err  error
		want []string
	}{
		"success":                  {nil, []string{"stored", "stored", "stored"}},
		"first of a series":        {duplicateAt(2), []string{"stored", "failed", "resend"}},
		"last of a series":         {duplicateAt(1), []string{"failed", "resend", "resend"}},
		"lost reply":               {io.EOF, []string{"failed", "failed", "failed"}},
		"unconfirmed by a replica": {unconfirmed, []string{"failed", "failed", "failed"}},
		"not sent":                 {mongox.ErrNotSent, []string{"resend", "resend", "resend"}},
	} {
		var got []string
		for _, result := range splitOrderedReply([][]bson.Raw{{nil, nil}, {nil, nil}, {nil}}, tt.err) {
			switch {
			case result.SendAlone:
				got = append(got, "resend")
			case result.Err != nil:
				got = append(got, "failed")
			default:
				got = append(got, "stored")
			}
		}
		require.Equal(t, tt.want, got, name)
	}
}
