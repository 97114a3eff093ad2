package mutation

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// A failure means that the code an edit replaces has changed, so the edit needs an update.
func TestEditsMatchTheSource(t *testing.T) {
	t.Parallel()
	module := moduleRoot(t)
	for _, e := range Edits {
		_, err := applyEdits(module, e.Rule, Edits)
		require.NoError(t, err)
	}
}

func TestApplyEdits(t *testing.T) {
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

	files, err := applyEdits(module, "both", edits)
	require.NoError(t, err)
	require.Equal(t, map[string]string{file: "package a\n\nvar sure, calm = false, false\n"}, files)
	files, err = applyEdits(module, "", edits)
	require.NoError(t, err)
	require.Empty(t, files)
	_, err = applyEdits(module, "gone", edits)
	require.ErrorContains(t, err, `rule "gone": text occurs 0 times in a.go`)
	_, err = applyEdits(module, "twice", edits)
	require.ErrorContains(t, err, "occurs 2 times")
}
