package mutation

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestEditsFit fails when the code that an edit replaces was changed: change the edit too.
func TestEditsFit(t *testing.T) {
	t.Parallel()
	module := moduleRoot(t)
	for _, e := range Edits {
		_, err := edited(module, e.Rule, Edits)
		require.NoError(t, err)
	}
}

func TestEdited(t *testing.T) {
	t.Parallel()
	module := t.TempDir()
	file := filepath.Join(module, "a.go")
	require.NoError(t, os.WriteFile(file, []byte("package a\n\nvar sure, calm = true, true\n"), 0o600))
	edits := []Edit{
		{Rule: "both", File: "a.go", Old: "= true", New: "= false"},
		{Rule: "both", File: "a.go", Old: "true\n", New: "false\n"},
		{Rule: "gone", File: "a.go", Old: "maybe"},
		{Rule: "twice", File: "a.go", Old: "true"},
	}

	files, err := edited(module, "both", edits)
	require.NoError(t, err)
	require.Equal(t, map[string]string{file: "package a\n\nvar sure, calm = false, false\n"}, files)
	files, err = edited(module, "", edits)
	require.NoError(t, err)
	require.Empty(t, files)
	_, err = edited(module, "gone", edits)
	require.ErrorContains(t, err, `rule "gone": this text stands 0 times in a.go`)
	_, err = edited(module, "twice", edits)
	require.ErrorContains(t, err, "stands 2 times")
}
