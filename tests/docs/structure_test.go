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
	require.Contains(t, all, "docs/guide.md")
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
	for _, name := range []string{"docs/guide.md", "docs/flow.md", "docs/outbox.md"} {
		if words := len(strings.Fields(read(t, name))); words > maxWords {
			t.Errorf("%s has %d words; the limit is %d", name, words, maxWords)
		}
	}
}

// Released programs print these references, or have them in their doc comments. TestLinksResolve checks them here, so they must keep
// working even when no other file mentions them:
//
//	docs/command.md#exit-codes docs/command.md#json-output docs/design.md#cancellation docs/design.md#limits
//	docs/design.md#sharded-clusters docs/flow.md docs/flow-reference.md#limits docs/limits.md#lost-replies
//	docs/operations.md#tuning-for-throughput docs/recipes.md docs/reference.md#privileges docs/relay.md
//	docs/runbook.md#a-document-is-damaged docs/servers.md#atlas docs/snapshots.md docs/storage-format.md#the-checkpoint
//	docs/storage-format.md#the-limit docs/storage-format.md#the-run docs/testing.md docs/troubleshooting.md
func TestReferencesOfReleasesAreChecked(t *testing.T) {
	t.Parallel()
	const self = "tests/docs/structure_test.go"
	var found []string
	for _, l := range findLinks(self, repositoryFiles(t)[self]) {
		found = append(found, l.anchor)
	}
	require.Subset(t, found, []string{"exit-codes", "the-run"}, "the link checker must see the comment above")
}
