package causes

import (
	"regexp"
	"strconv"
	"strings"
)

// Difference describes why a run with flow.Options.Strict is blocked: the deployed code does not reach a stored call, or would lose a
// stored member. The zero value means that the run has another kind of error.
type Difference struct {
	Text   string // what differs for this run
	Group  string // Text with "*" for the run's ID and for numbers in the call's name, so that it is equal for runs with the same cause
	Remedy string
}

// differenceError matches the errors of differenceBug and lostMemberBug in package flow. Its four submatches are the text before the call's
// name, the name, the text after the name, and the remedy. The name is empty if the error is about a member of the workflow's input.
var differenceError = regexp.MustCompile(`^(workflow ".*" does not reach the stored call "[\w-]+ ?|the checkpoint \S+ |` +
	`rewind the run to "\S+ |undo the action by hand, and resolve "undo |the input of workflow ".*")` +
	`((?s:.*?))("| has the member ".*", which the type .* would lose)\n(If .*)`)

var (
	number        = regexp.MustCompile(`\d+`)
	restartSuffix = regexp.MustCompile(`~\d+$`) // flow.Context.ChildID appends this suffix only after the parent has restarted
)

// ParseDifference parses text, the error that blocks the run with the given ID. It returns the zero Difference for any other kind of error.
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
	// Mask the run's ID in the name. If the whole name equals the ID, do so only for a child: a step "charge" in a run with the ID "charge"
	// has that name by chance, and must stay in the same group as the step "charge" of other runs.
	if name != runID || strings.HasSuffix(m[1], "start ") || strings.HasSuffix(m[1], "child ") {
		name = maskWord(name, runID)
	}
	name = number.ReplaceAllString(Group(restartSuffix.ReplaceAllString(name, "")), "*")
	return Difference{Text: m[1] + m[2] + m[3], Group: m[1] + name + m[3], Remedy: m[4]}
}

// maskWord replaces the first occurrence of id in name with "*". It skips occurrences inside a longer word or an escape sequence, so the ID
// "a" leaves "charge" unchanged.
func maskWord(name, id string) string {
	for i := range len(name) {
		rest, ok := strings.CutPrefix(name[i:], id)
		if ok && !strings.HasSuffix(name[:i], `\`) && !word.MatchString(name[max(i-1, 0):i]+rest[:min(len(rest), 1)]) {
			return name[:i] + "*" + rest
		}
	}
	return name
}
