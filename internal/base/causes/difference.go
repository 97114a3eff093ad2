package causes

import (
	"regexp"
	"strconv"
	"strings"
)

// Difference describes how a blocked run differs from the deployed code: the code does not reach a stored call, cannot read a stored value
// in full, returns a result that cannot be stored, or leaves a guarded signal unread. The zero value means that the run has another kind of
// error.
type Difference struct {
	Text   string // what differs for this run
	Group  string // Text with "*" for the run's ID and for numbers in the call's name, so that it is equal for runs with the same cause
	Remedy string
	// NeedsResume means that a retry does not continue the run, even after a fix, because it would repeat a step that has succeeded.
	NeedsResume bool
}

// differenceError matches the errors of package flow that have their remedy in a second line. Its four submatches are the text before the
// call's name, the name, the text after the name, and the remedy. The name is empty if the error is about the workflow's input.
var differenceError = regexp.MustCompile(`^(workflow ".*" does not reach the stored call "[\w-]+ ?|the checkpoint \S+ |` +
	`rewind the run to "\S+ |undo the action by hand, and resolve "undo |the input of workflow ".*"|the input|` +
	`the run is cancelled, but the rewind to "[\w-]+ ?|workflow ".*" holds the wait "\w+ )` +
	`((?s:.*?))("| has the member ".*", which the type .* would lose| cannot be decoded into .*|" is unread)\n(If .*)`)

// unusableResultError matches the errors for a result that cannot be stored. It has the submatches of differenceError. The name is empty
// for the result of a workflow.
var unusableResultError = regexp.MustCompile(`^(the call "\w+ |workflow "(?:[^"\\]|\\.)*)(.*?)(" has succeeded, but (?s:.*))\n(If .*)`)

// newCallRemedy matches a remedy that names a call which is new to the run. Its submatches are the call's kind and its escaped name.
var newCallRemedy = regexp.MustCompile(`^If the new call "([\w-]+ )((?:[^"\\]|\\.)*)" was added`)

var (
	number        = regexp.MustCompile(`\d+`)
	elementIndex  = regexp.MustCompile(`([[/.])\d+\b`) // in the path of a field, such as Items[3] or /Items/3
	restartSuffix = regexp.MustCompile(`~\d+$`)        // flow.Context.ChildID appends this suffix only after the parent has restarted
)

// ParseDifference parses text, the error that blocks the run with the given ID. It returns the zero Difference for any other kind of error.
func ParseDifference(text, runID string) Difference {
	m := unusableResultError.FindStringSubmatch(text)
	isUnusableResult := m != nil
	if !isUnusableResult {
		m = differenceError.FindStringSubmatch(text)
	}
	if m == nil {
		return Difference{}
	}
	if !strings.HasPrefix(text, "the checkpoint") { // the other errors quote the name
		runID = strconv.Quote(runID)
		runID = runID[1 : len(runID)-1]
	}
	d := Difference{Text: m[1] + m[2] + m[3], Group: m[1] + maskName(m[1], m[2], runID), Remedy: m[4]}
	switch {
	case isUnusableResult:
		d.Group += Group(elementIndex.ReplaceAllString(m[3], "${1}*"))
		d.NeedsResume = m[2] != ""
	case strings.HasPrefix(m[3], " cannot be decoded"): // the decoder's error may quote the value
		d.Group += Group(m[3])
	default:
		d.Group += m[3]
	}
	if call := newCallRemedy.FindStringSubmatch(d.Remedy); call != nil {
		before := `, but stops at the new call "` + call[1]
		d.Text += before + call[2] + `"`
		d.Group += before + maskName(before, call[2], runID) + `"`
	}
	return d
}

// maskName replaces the parts of a call's name that differ between runs with "*". before is the text before name, with the call's kind.
func maskName(before, name, runID string) string {
	// Mask the run's ID in the name. If the whole name equals the ID, do so only for a child: a step "charge" in a run with the ID "charge"
	// has that name by chance, and must stay in the same group as the step "charge" of other runs.
	if name != runID || strings.HasSuffix(before, "start ") || strings.HasSuffix(before, "child ") {
		name = maskWord(name, runID)
	}
	return number.ReplaceAllString(Group(restartSuffix.ReplaceAllString(name, "")), "*")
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
