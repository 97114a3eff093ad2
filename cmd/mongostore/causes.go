package main

import (
	"cmp"
	"flag"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/base/causes"
)

// causeMatcher returns the test of an error text for the value of a -cause flag. Users paste that value from the command's output. It may
// therefore have the * wildcards of causes.Group, escapes such as \n, or the "..." of a truncated line.
func causeMatcher(cause string) func(text string) bool {
	pattern := cmp.Or(strings.TrimSuffix(cause, "..."), cause) // "..." alone must not select everything
	return func(text string) bool {
		if causes.Matches(text, pattern) {
			return true
		}
		return strings.Contains(pattern, `\`) && (strings.Contains(escapeLine(text), pattern) || strings.Contains(escapeLine(causes.Group(text)), pattern))
	}
}

// filterByCause yields the entries whose error matches the value of a -cause flag.
func filterByCause(all iter.Seq2[pendingOrDeadEntry, error], cause string) iter.Seq2[pendingOrDeadEntry, error] {
	matches := causeMatcher(cause)
	return func(yield func(pendingOrDeadEntry, error) bool) {
		for e, err := range all {
			if (err != nil || matches(e.Error) || matches(e.difference.Text) || matches(e.difference.Group)) && !yield(e, err) {
				return
			}
		}
	}
}

func addCausesFlag(flags *flag.FlagSet) *bool {
	return flags.Bool("causes", false, "group by cause, most frequent first; * stands for a port, an ID or a time that varies")
}

// errorCauseCount counts the failing or dead-lettered entries that have the same error, apart from details such as ports and IDs.
type errorCauseCount struct {
	Cause   string    `json:"cause"` // the error text, or its causes.Group if the texts differ; -cause accepts either
	Count   int       `json:"count"`
	Last    time.Time `json:"last,omitzero"`     // when the most recent of these entries started failing or was dead-lettered; zero for outbox dead letters
	Example string    `json:"example,omitempty"` // one of the texts, if they differ
	Remedy  string    `json:"remedy,omitempty"`  // the lines of causes.Difference.Advice of the first run; set only for blocked runs
}

// causeCounts holds a count for each cause. The key is the error text with * for the details that vary; see causes.Group.
type causeCounts map[string]*errorCauseCount

func (all causeCounts) add(text string, failedAt time.Time) {
	all.addToGroup(causes.Group(text), text, "", failedAt)
}

func (all causeCounts) addToGroup(group, text, remedy string, failedAt time.Time) {
	c := all[group]
	switch {
	case c == nil:
		c = &errorCauseCount{Cause: text, Remedy: remedy}
		all[group] = c
	case c.Example == "" && c.Cause != text:
		c.Example = c.Cause
		c.Cause = group
	}
	c.Count++
	if failedAt.After(c.Last) {
		c.Last = failedAt
	}
}

// sorted returns the counts, most frequent first.
func (all causeCounts) sorted() []*errorCauseCount {
	return slices.SortedFunc(maps.Values(all), func(a, b *errorCauseCount) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), cmp.Compare(a.Cause, b.Cause))
	})
}

// printCauseCounts prints each cause, with the number of entries that have it and the time of their latest failure.
func (a *app) printCauseCounts(limit int, emptyMessage string, entries iter.Seq2[pendingOrDeadEntry, error], failedAt func(pendingOrDeadEntry) time.Time) error {
	counts := causeCounts{}
	var read atomic.Int64
	end := a.showProgress("entries read", &read)
	defer end()
	for e, err := range entries {
		if err != nil {
			return err
		}
		if d := e.difference; d.Group != "" {
			counts.addToGroup(d.Group, d.Text, strings.Join(d.Advice(), "\n"), failedAt(e))
		} else {
			counts.add(e.Error, failedAt(e))
		}
		read.Add(1)
	}
	end()
	width := len("LAST")
	for _, c := range counts {
		width = max(width, len(a.formatAge(c.Last)))
	}
	if len(counts) > 0 && !a.jsonOutput {
		a.printf("%7s  %*s  %s\n", "COUNT", width, "LAST", "CAUSE")
	}
	return printItems(a, limit, emptyMessage, withoutErrors(counts.sorted()), func(c *errorCauseCount) {
		if c.Remedy == "" {
			a.printf("%7d  %*s  %s\n", c.Count, width, a.formatAge(c.Last), a.fitToTerminalWidth(c.Cause, 11+width))
			return
		}
		a.printf("%7d  %*s  %s\n", c.Count, width, a.formatAge(c.Last), escapeLine(c.Cause)) // its end names the call or the signal
		indent := strings.Repeat(" ", 11+width)
		a.printf("%s-> %s\n", indent, wrapLines(c.Remedy, indent+"   "))
	})
}

// withoutErrors adapts a slice for printItems.
func withoutErrors[T any](items []T) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		for _, item := range items {
			if !yield(item, nil) {
				return
			}
		}
	}
}
