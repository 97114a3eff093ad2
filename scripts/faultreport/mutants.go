package main

import (
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
	"github.com/execstore/mongostore/tests/mutation"
)

const notCaught = "**not caught**"

// mutantRow matches a row of mutantTable.
var mutantRow = regexp.MustCompile(`(?m)^\| ([^|]+) \| ([^|]+) \| (\d+\.\d) \|$`)

// mutantCount matches the result of mutantSummary, wherever its lines are wrapped.
var mutantCount = regexp.MustCompile(strings.ReplaceAll(`The tests caught \d+ of \d+ injected bugs\.`, " ", `\s`))

// writeMutants updates the table and the summary's count. It adds the page's row of each mutant without a record
// to r, unless that mutant no longer exists.
func (r *report) writeMutants(page string) error {
	text, err := os.ReadFile(page)
	if err != nil {
		return err
	}
	for _, row := range mutantRow.FindAllStringSubmatch(string(text), -1) {
		name, test := row[1], row[2]
		exists := slices.ContainsFunc(mutation.Edits, func(e mutation.Edit) bool { return e.Rule == name })
		if _, hasRecord := r.mutants[name]; exists && !hasRecord {
			seconds, _ := strconv.ParseFloat(row[3], 64) // the pattern admits only numbers
			r.mutants[name] = record{Test: strings.Trim(test, "`"), Caught: test != notCaught, Seconds: seconds}
		}
	}
	if err := os.WriteFile(page, mutantCount.ReplaceAll(text, []byte(r.mutantSummary())), 0o644); err != nil {
		return err
	}
	return markdown.WriteBlock(page, "mutants", r.mutantTable())
}

func (r *report) mutantTable() string {
	t := markdown.NewTable("injected bug", "caught by", "seconds")
	for _, name := range slices.Sorted(maps.Keys(r.mutants)) {
		mutant := r.mutants[name]
		test := "`" + mutant.Test + "`"
		if !mutant.Caught {
			test = notCaught
		}
		t.Row(name, test, strconv.FormatFloat(mutant.Seconds, 'f', 1, 64))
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
