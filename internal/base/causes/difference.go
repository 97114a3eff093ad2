package causes

import (
	"regexp"
	"strconv"
	"strings"
)

// Difference is a mismatch between a strict run's stored state and the deployed code. The zero value stands for any other error.
type Difference struct {
	Text   string // what differs for this run
	Group  string // Text with "*" for the run's ID and the numbers in the call's name; all runs that one change blocks share it
	Remedy string
}

// differenceError matches the errors of differenceBug and lostMemberBug in package flow. Its submatches are the text before the call's
// name, that name, the text after it, and the remedy. The loss of an input's member names no call.
var differenceError = regexp.MustCompile(`^(workflow ".*" does not reach the stored call "[\w-]+ ?|the checkpoint \S+ |` +
	`rewind the run to "\S+ |undo the action by hand, and resolve "undo |the input of workflow ".*")` +
	`((?s:.*?))("| has the member ".*", which the type .* would lose)\n(If .*)`)

var (
	number        = regexp.MustCompile(`\d+`)
	restartSuffix = regexp.MustCompile(`~\d+$`) // flow.Context.ChildID appends it only if the run has begun again
)

// ParseDifference parses the error that blocks the run with the given ID.
func ParseDifference(text, runID string) Difference {
	m := differenceError.FindStringSubmatch(text)
	if m == nil {
		return Difference{}
	}
	name := m[2]
	if !strings.HasPrefix(text, "the checkpoint") { // the other errors quote the name
		runID = strconv.Quote(runID)
		runID = runID[1 : len(runID)-1]
	}
	if name != runID || strings.HasSuffix(m[1], "start ") || strings.HasSuffix(m[1], "child ") { // a step may be named like a run by chance
		name = maskWord(name, runID)
	}
	name = number.ReplaceAllString(Group(restartSuffix.ReplaceAllString(name, "")), "*")
	return Difference{Text: m[1] + m[2] + m[3], Group: m[1] + name + m[3], Remedy: m[4]}
}

// maskWord replaces the first occurrence of id that is not part of a longer word or an escape, so the ID "a" leaves "charge" unchanged.
func maskWord(name, id string) string {
	for i := range len(name) {
		rest, ok := strings.CutPrefix(name[i:], id)
		if ok && !strings.HasSuffix(name[:i], `\`) && !word.MatchString(name[max(i-1, 0):i]+rest[:min(len(rest), 1)]) {
			return name[:i] + "*" + rest
		}
	}
	return name
}
