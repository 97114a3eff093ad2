package runformat

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
)

// CallKind is the beginning of a call's name, such as "step" in "step charge". The name identifies the call's checkpoint and its
// CallState, so its spelling can never change. Other packages build and parse names only with the functions in this file.
type CallKind string

// The kinds of calls. A new kind must be a single word.
const (
	StepKind        CallKind = "step"
	SleepKind       CallKind = "sleep"
	SignalKind      CallKind = "signal"
	SelectKind      CallKind = "select"
	MapKind         CallKind = "map"
	NowKind         CallKind = "now"
	ChildStartKind  CallKind = "start"
	ActionKind      CallKind = "action" // the record of an action, whose outcome is that of a step
	KeepKind        CallKind = "keep"
	UndoKind        CallKind = "undo"
	ChildKind       CallKind = "child"        // the wait for a child's result
	LimitKind       CallKind = "limit"        // the wait for a slot; it never has a checkpoint
	PreviousRunKind CallKind = "previous run" // a schedule's wait for the run that it started last; it never has a checkpoint
)

// These calls have no kind and no argument in their names, because a run has at most one of each.
const (
	VersionCall  = "version"
	BlockedCall  = "blocked"  // the pseudo-call of a run that a bug blocks; also that run's ActivePath
	StartCall    = "start"    // the wait for StartOptions.At; also the delayed run's ActivePath
	DeadlineCall = "deadline" // the wait for the end of StartOptions.Timeout
)

// Call returns the name of a call of this kind. The argument is the name or run ID that the workflow has passed.
func (k CallKind) Call(name string) string { return string(k) + " " + name }

// IsValue reports whether a call of this kind only stores a value, without a wait or an effect. A deploy may add such a call anywhere.
func (k CallKind) IsValue() bool { return k == NowKind }

// Bounds returns the range of the names that Call returns. The upper bound is exclusive.
func (k CallKind) Bounds() (lower, upper string) { return k.Call(""), string(k) + "!" }

// StepCall returns the name of a step that Resume has retried the given number of times.
func StepCall(name string, resumes int) string {
	if resumes > 0 {
		return fmt.Sprintf("retry %d %s", resumes, name)
	}
	return StepKind.Call(name)
}

// ChildCall returns the name of the wait for a child that Resume has retried the given number of times.
func ChildCall(id string, resumes int) string {
	if resumes > 0 {
		return fmt.Sprintf("retry-child %d %s", resumes, id)
	}
	return ChildKind.Call(id)
}

// SignalCall returns the name of a wait for a signal. The parameter wait is 1 for the run's first wait for that signal, 2 for the
// second, and so on.
func SignalCall(name string, wait int) string { return fmt.Sprintf("signal %s#%d", name, wait) }

// Call is a parsed name. It holds the arguments from which the name was built.
type Call struct {
	Kind          CallKind
	Name          string
	Resumes, Wait int
}

var resumedKinds = map[string]CallKind{"retry": StepKind, "retry-child": ChildKind}

// ParseCall splits the name of a call. It accepts unknown kinds, which newer engines may store during a rolling deploy.
func ParseCall(name string) Call {
	if id, ok := strings.CutPrefix(name, PreviousRunKind.Call("")); ok {
		return Call{Kind: PreviousRunKind, Name: id}
	}
	word, rest, _ := strings.Cut(name, " ")
	if kind, ok := resumedKinds[word]; ok {
		count, rest, _ := strings.Cut(rest, " ")
		resumes, _ := strconv.Atoi(count)
		return Call{Kind: kind, Name: rest, Resumes: resumes}
	}
	if i := strings.LastIndexByte(rest, '#'); i >= 0 && CallKind(word) == SignalKind {
		wait, _ := strconv.Atoi(rest[i+1:])
		return Call{Kind: SignalKind, Name: rest[:i], Wait: wait}
	}
	return Call{Kind: CallKind(word), Name: rest}
}

// IsLimitCall reports whether a pending call is a wait for a slot.
func IsLimitCall(name string) bool { return ParseCall(name).Kind == LimitKind }

const selectSourceInfix = ": signal "

// SelectSourceCall returns the name of the pending call that a Select stores for one of its signals.
func SelectSourceCall(selectCall, signal string) string {
	return selectCall + selectSourceInfix + signal
}

// ParseSelectSource reverses SelectSourceCall, and returns empty strings for any other name. Both the Select's name and the
// signal's name may contain the separator ": signal ". So the function splits at a separator only if the text before it is in
// isPending, the set of the run's pending calls.
func ParseSelectSource(name string, isPending map[string]bool) (selectCall, signal string) {
	if ParseCall(name).Kind != SelectKind {
		return "", ""
	}
	for end := len(name); end > 0; {
		end = strings.LastIndex(name[:end], selectSourceInfix)
		if end > 0 && isPending[name[:end]] {
			return name[:end], name[end+len(selectSourceInfix):]
		}
	}
	return "", ""
}

var (
	firstSignalPattern  = regexp.MustCompile(`((?:^|, )signal .*?)#1\b`)
	resumedStepPattern  = regexp.MustCompile(`(^|, )retry \d+ `)
	resumedChildPattern = regexp.MustCompile(`(^|, )retry-child \d+ `)
)

// WithoutCounters simplifies a comma-separated list of calls, such as an ActivePath. For example, "retry 2 charge" becomes "step
// charge", and "signal paid#1" becomes "signal paid". It uses regular expressions instead of ParseCall, because a name may contain
// a comma, so the list cannot be split.
func WithoutCounters(calls string) string {
	calls = resumedChildPattern.ReplaceAllString(resumedStepPattern.ReplaceAllString(calls, "${1}step "), "${1}child ")
	return strings.TrimSpace(firstSignalPattern.ReplaceAllString(calls, "$1"))
}
