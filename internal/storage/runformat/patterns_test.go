package runformat_test

import (
	"encoding/json"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

func TestPatternsMatchAMarshalledState(t *testing.T) {
	var run struct {
		ID string `json:"id"` // stands for the header, which precedes the state
		runformat.State
	}
	marshal := func() string {
		text, err := json.Marshal(run)
		require.NoError(t, err)
		return string(text)
	}
	captures := func(pattern string) (all []string) {
		for _, match := range regexp.MustCompile(pattern).FindAllStringSubmatch(marshal(), -1) {
			all = append(all, match[1])
		}
		return all
	}
	run.Generation, run.Cancel = bson.NewObjectID(), true
	require.Regexp(t, runformat.CancelPattern, marshal(), "as the last field")

	run.Parent = runformat.ParentLink{Queue: "mail", Generation: bson.NewObjectID(), Cancelled: true}
	require.Regexp(t, runformat.CancelPattern, marshal())
	require.Equal(t, []string{"mail"}, captures(runformat.ParentQueuePattern))
	require.Equal(t, []string{run.Generation.Hex()}, captures(runformat.GenerationPattern))

	run.Input.JSON = marshal() // a payload that looks like a snapshot
	run.Generation, run.Cancel, run.InheritedCancel, run.Parent.Queue = bson.NewObjectID(), false, true, ""
	require.NotRegexp(t, runformat.CancelPattern, marshal())
	require.Empty(t, captures(runformat.ParentQueuePattern))
	require.Equal(t, []string{run.Generation.Hex()}, captures(runformat.GenerationPattern))
}
