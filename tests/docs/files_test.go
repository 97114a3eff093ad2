package docs_test

import (
	"bytes"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

const root = "../.."

func read(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, name))
	require.NoError(t, err)
	return string(text)
}

var readRepository = sync.OnceValues(func() (map[string]string, error) { return readTextFiles(os.DirFS(root)) })

// repositoryFiles returns the project's text files, by path. The tests share the map.
func repositoryFiles(t *testing.T) map[string]string {
	t.Helper()
	files, err := readRepository()
	require.NoError(t, err)
	return files
}

// pages returns the text of the project's Markdown files, by path.
func pages(t *testing.T) map[string]string {
	t.Helper()
	found := map[string]string{}
	for name, text := range repositoryFiles(t) {
		if isPage(name) {
			found[name] = text
		}
	}
	require.Contains(t, found, "README.md")
	return found
}

func isPage(name string) bool { return path.Ext(name) == ".md" }

// readTextFiles walks the tree instead of asking git, because a source archive has no repository.
func readTextFiles(tree fs.FS) (map[string]string, error) {
	files := map[string]string{}
	err := fs.WalkDir(tree, ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && !isSourceDirectory(entry.Name()):
			return fs.SkipDir
		case !entry.Type().IsRegular() || slices.Contains([]string{".test", ".out", ".log"}, path.Ext(name)):
			return nil
		}
		text, err := fs.ReadFile(tree, name)
		if !bytes.Contains(text, []byte{0}) {
			files[name] = string(text)
		}
		return err
	})
	return files, err
}

func isSourceDirectory(name string) bool {
	if strings.HasPrefix(name, ".") {
		return slices.Contains([]string{".", ".ci", ".github"}, name)
	}
	return !slices.Contains([]string{"testdata", "vendor", "node_modules", "venv", "__pycache__"}, name)
}
