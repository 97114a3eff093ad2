package monitor

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

func TestTimeOfAStepIsThatOfItsCommit(t *testing.T) {
	t.Parallel()
	at := time.Unix(1_700_000_000, 0)
	step, err := bson.Marshal(bson.D{{Key: "timestamp", Value: 1_700_000_000.25}, {Key: "at", Value: at}})
	require.NoError(t, err)
	r := &pageRequest{now: at}
	for _, committed := range []time.Time{{}, at} {
		shown := new(monitor).newTimelineStep(r, &mongostore.Inspection{}, step, committed)
		require.Equal(t, r.newTimeView(committed), shown.At)
		require.Equal(t, []namedValue{{"timestamp", "1700000000.25"}, {"at", "2023-11-14T22:13:20Z"}}, shown.Fields)
	}
}
