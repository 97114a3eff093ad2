package main

import (
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
	"github.com/execstore/mongostore/tests/mutation"
)

const notCaught = "**not caught**"

// mutantRow matches a row of mutantTable.
var mutantRow = regexp.MustCompile(`(?m)^\| ([^|]+) \| ([^|]+) \|$`)

// mutantCount matches the result of mutantSummary.
var mutantCount = regexp.MustCompile(`The tests caught \d+ of \d+ injected bugs\.`)

// writeMutants updates the table and the summary's count. It adds the table's row of each mutant without a record
// to r, unless that mutant no longer exists.
func (r *report) writeMutants(out pages) error {
	text, err := os.ReadFile(out.tests)
	if err != nil {
		return err
	}
	for _, row := range mutantRow.FindAllStringSubmatch(string(text), -1) {
		name := row[1]
		test := row[2]
		exists := slices.ContainsFunc(mutation.Edits, func(e mutation.Edit) bool { return e.Rule == name })
		if _, hasRecord := r.mutants[name]; exists && !hasRecord {
			r.mutants[name] = record{Test: strings.Trim(test, "`"), Caught: test != notCaught}
		}
	}
	if err := markdown.WriteBlock(out.tests, "mutants", r.mutantTable()); err != nil {
		return err
	}
	if text, err = os.ReadFile(out.reliability); err != nil {
		return err
	}
	return os.WriteFile(out.reliability, mutantCount.ReplaceAll(text, []byte(r.mutantSummary())), 0o644)
}

func (r *report) mutantTable() string {
	t := markdown.NewTable("injected bug", "caught by")
	for _, name := range slices.Sorted(maps.Keys(r.mutants)) {
		mutant := r.mutants[name]
		test := "`" + mutant.Test + "`"
		if !mutant.Caught {
			test = notCaught
		}
		t.Row(name, test)
	}
	return t.String()
}

func (r *report) mutantSummary() string {
	caught := 0
	for _, mutant := range r.mutants {
		if mutant.Caught {
			caught++
		}
	}
	return fmt.Sprintf("The tests caught %d of %d injected bugs.", caught, len(r.mutants))
}
