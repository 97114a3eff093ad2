package runquery

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"

	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// AcceptanceWarning tells an operator the consequences of flow.Engine.AcceptDifferences.
const AcceptanceWarning = "A run then continues without these calls and members, and any other difference blocks it again. " +
	"If the code makes a missed call under another name, its effect is repeated. " +
	"A missed action is undone only if its run fails or is cancelled, and a missed step is never undone."

// NoDifferencesHint says why a blocked run may have nothing to accept.
const NoDifferencesHint = "Only missed calls and lost members can be accepted. " +
	"If an engine of an earlier release has blocked the run, retry it with a current one, which lists them."

// DifferencesByRun holds the differences of runs by their IDs.
type DifferencesByRun map[string][]runformat.Difference

// Token returns a short text that changes with the runs and their differences.
func (runs DifferencesByRun) Token() string {
	hash := sha256.New()
	for _, id := range slices.Sorted(maps.Keys(runs)) {
		_, _ = fmt.Fprintf(hash, "%q %#v", id, runs[id]) // a hash never fails
	}
	return fmt.Sprintf("%x", hash.Sum(nil)[:8])
}

// DifferenceCount counts the differences that are equal apart from numbers and the IDs of their runs.
type DifferenceCount struct {
	Text  string // has "*" for those parts, if they vary
	Count int
}

// Count returns the counts of all differences, most frequent first.
func (runs DifferencesByRun) Count() []DifferenceCount {
	byGroup := map[runformat.Difference]DifferenceCount{}
	for id, differences := range runs {
		for _, d := range differences {
			group := runformat.Difference{Call: causes.MaskCall(d.Call, id), Member: d.Member}
			c := byGroup[group]
			if c.Count == 0 {
				c.Text = d.String()
			} else if c.Text != d.String() {
				c.Text = group.String()
			}
			c.Count++
			byGroup[group] = c
		}
	}
	byCount := func(a, b DifferenceCount) int { return cmp.Or(b.Count-a.Count, cmp.Compare(a.Text, b.Text)) }
	return slices.SortedFunc(maps.Values(byGroup), byCount)
}
