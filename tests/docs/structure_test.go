package docs_test

import (
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestIndexLinksToEveryPage(t *testing.T) {
	t.Parallel()
	const index = "docs/README.md"
	linked := map[string]bool{index: true}
	for _, l := range findLinks(index, read(t, index)) {
		if l.kind == relativeLink {
			linked[path.Join("docs", l.path)] = true
		}
	}
	all := pages(t)
	require.Contains(t, all, "docs/store.md")
	for name := range all {
		if strings.HasPrefix(name, "docs/") && !linked[name] {
			t.Errorf("%s does not link to %s", index, name)
		}
	}
}

// A tutorial has only the ordinary path. Rare cases belong in the reference.
func TestTutorialsAreShort(t *testing.T) {
	t.Parallel()
	const maxWords = 1200
	for _, name := range []string{"docs/store.md", "docs/flow.md", "docs/outbox.md"} {
		if words := len(strings.Fields(read(t, name))); words > maxWords {
			t.Errorf("%s has %d words; the limit is %d", name, words, maxWords)
		}
	}
}
