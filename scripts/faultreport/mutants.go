package main

import (
	"fmt"

	"github.com/execstore/mongostore/internal/testenv/markdown"
	"github.com/execstore/mongostore/tests/mutation"
)

// writeMutantCount writes how many of the bugs in mutation.Edits the tests caught. It ignores the records of bugs that no longer exist.
// If a bug has no record, it returns an error and writes nothing, because the count of a partial run would mislead.
func (r *report) writeMutantCount(page string) error {
	rules := mutation.Rules()
	caught := 0
	for _, rule := range rules {
		wasCaught, hasRecord := r.caught[rule]
		if !hasRecord {
			return fmt.Errorf("injected bug %q has no record, so the count in %s is unchanged; run all of make test/mutants", rule, page)
		}
		if wasCaught {
			caught++
		}
	}
	return markdown.WriteBlock(page, "mutants", fmt.Sprintf("The tests caught %d of %d injected bugs.\n", caught, len(rules)))
}
