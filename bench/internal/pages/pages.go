// Package pages generates the tables of docs/performance.md, docs/benchmarks.md and the README from the results files
// of both benchmark programs. It omits the base revision, which serves only maintainers.
package pages

import (
	"errors"
	"path/filepath"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// Paths from the root of the repository.
const (
	performancePage = "docs/performance.md"
	benchmarksPage  = "docs/benchmarks.md"
	readmePage      = "README.md"
	ownResultsFile  = "bench/results.json"
	peerResultsFile = "bench/peers/results.json"
)

type block struct{ page, name, text string }

// Write regenerates the blocks of the repository at root. It writes nothing if the results lack a row that a page requires.
func Write(root string) error {
	r, err := readResults(root)
	if err != nil {
		return err
	}
	blocks := []block{
		{readmePage, "figures", formatHeadline(r)},
		{performancePage, "members", formatComparisons(r, membersPrefix, memberLines)},
		{benchmarksPage, "members-eight", formatComparisons(r, membersOf8Prefix, loneLines)},
		{benchmarksPage, "standalone", formatComparisons(r, StandalonePrefix, loneLines)},
		{benchmarksPage, "sustained", formatComparisons(r, "", sustainedLines)},
		{benchmarksPage, "limits", formatComparisons(r, "", limitLines)},
		{benchmarksPage, "overload", formatOverload(r)},
	}
	for _, t := range performanceTables {
		blocks = append(blocks, block{performancePage, t.block, t.format(r)})
	}
	for _, t := range benchmarkTables {
		blocks = append(blocks, block{benchmarksPage, t.block, t.format(r)})
	}
	// This block is the last, because it describes the rows that the others have used.
	blocks = append(blocks, block{performancePage, "environment", formatEnvironment(r.used)})
	if err := errors.Join(r.missing...); err != nil {
		return err
	}
	for _, b := range blocks {
		if err := markdown.WriteBlock(filepath.Join(root, b.page), b.name, b.text); err != nil {
			return err
		}
	}
	return nil
}
