package mongostoretest_test

import (
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestSaveRunsDoesNotIndentNestedValues(t *testing.T) {
	t.Parallel()
	d := newDeployment(t, nil, flow.Options{})
	nested := json.RawMessage(strings.Repeat("[", 9000) + strings.Repeat("]", 9000))
	_, err := registerOrder[json.RawMessage](d.Engine, "approved").Start(t.Context(), "r", nested)
	require.NoError(t, err)
	require.NoError(t, d.Signal(t.Context(), "r", "other", nested, ""))
	path := filepath.Join(t.TempDir(), "runs.json")
	mongostoretest.SaveRuns(t, d.Engine, path)
	require.Less(t, len(readText(t, path)), 3*len(nested))
}
