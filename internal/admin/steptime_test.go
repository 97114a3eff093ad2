package admin_test

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/admin"
)

func fieldsOf(t *testing.T, step bson.D) []bson.RawElement {
	t.Helper()
	raw, err := bson.Marshal(step)
	require.NoError(t, err)
	fields, err := bson.Raw(raw).Elements()
	require.NoError(t, err)
	return fields
}

func TestParseStepTime(t *testing.T) {
	at := time.UnixMilli(1_700_000_000_123)
	for _, c := range []struct {
		name  string
		value any
		want  time.Time
	}{
		{"at", at, at}, {"timestamp", 1_700_000_000.123, at}, {"Time", at.UnixMilli(), at}, {"TS", at.UnixMicro(), at},
		{"when", at.UnixNano(), at}, {"at", int32(1e9), time.Unix(1e9, 0)}, {"at", 1e11, time.Unix(1e11, 0)},
		{name: "at", value: 1e9 - 1}, {name: "at", value: 5e11}, {name: "at", value: 5e13}, {name: "at", value: math.NaN()},
		{name: "at", value: "2023-11-14"}, {name: "cents", value: at.Unix()}, {name: "deadline", value: at},
	} {
		got := admin.ParseStepTime(fieldsOf(t, bson.D{{Key: c.name, Value: c.value}})[0])
		require.True(t, c.want.Equal(got), "%s=%v: %v", c.name, c.value, got)
	}
}

func TestFindStepTimePrefersATimestampToAnotherDate(t *testing.T) {
	text, date, stamp := bson.E{Key: "at", Value: "x"}, bson.E{Key: "due", Value: time.Unix(2e9, 0)}, bson.E{Key: "ts", Value: 1e9}
	for _, c := range []struct {
		step  bson.D
		index int
		want  time.Time
	}{
		{bson.D{text}, -1, time.Time{}}, {bson.D{text, date, date}, 1, time.Unix(2e9, 0)}, {bson.D{text, date, stamp}, 2, time.Unix(1e9, 0)},
	} {
		index, at := admin.FindStepTime(fieldsOf(t, c.step))
		require.Equal(t, c.index, index)
		require.True(t, c.want.Equal(at), at)
	}
}
