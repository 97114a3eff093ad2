package codec_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/codec"
)

func TestInputKeepsEveryTime(t *testing.T) {
	t.Parallel()
	type input struct{ At *time.Time }
	for text, wantType := range map[string]bson.Type{
		"2027-03-01T00:00:00+01:00":      bson.TypeString,
		"2027-03-01T00:00:00.000000001Z": bson.TypeString,
		"2027-03-01T00:00:00.001Z":       bson.TypeDateTime,
		"1969-03-01T00:00:00.001Z":       bson.TypeDateTime,
		"0001-01-01T00:00:00Z":           bson.TypeDateTime,
	} {
		at, err := time.Parse(time.RFC3339Nano, text)
		require.NoError(t, err)
		doc, err := codec.EncodeInput(input{&at})
		require.NoError(t, err)
		require.Equal(t, wantType, doc.Lookup("at").Type, text)
		var decoded input
		require.NoError(t, codec.DecodeDocument(doc, &decoded))
		require.Equal(t, text, decoded.At.Format(time.RFC3339Nano))
		require.NoError(t, bson.Unmarshal(doc, &decoded), "the driver reads both forms")
		require.True(t, at.Equal(*decoded.At))

		doc, err = codec.EncodeDocument(input{&at})
		require.NoError(t, err)
		require.Equal(t, bson.TypeDateTime, doc.Lookup("at").Type)
	}
}

func TestInputKeepsTheInstantIfAnOffsetHasSeconds(t *testing.T) {
	t.Parallel()
	at := time.Date(1900, time.March, 1, 0, 0, 0, 1, time.FixedZone("LMT", 1172))
	doc, err := codec.EncodeInput(bson.M{"at": at})
	require.NoError(t, err)
	var decoded struct{ At time.Time }
	require.NoError(t, codec.DecodeDocument(doc, &decoded))
	require.True(t, at.Equal(decoded.At))
}
