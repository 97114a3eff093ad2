package causes

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Difference is an error of package flow that blocks a run and names its remedy. For example, the deployed code does not reach a stored
// call, or an unread signal holds a wait. The zero value means that the run has another kind of error.
type Difference struct {
	Text        string // what differs for this run
	Group       string // Text with "*" for the run's ID, numbers and payloads, so that it is equal for runs with the same cause
	Remedy      string // the remedy that most likely applies
	Alternative string // says when Remedy does not apply; it may be empty
	// NeedsResume means that a retry does not continue the run, even after a fix, because it would repeat a step that has succeeded.
	NeedsResume bool
	// IsAcceptable means that the error ends with AcceptAdvice.
	IsAcceptable bool
}

// Advice returns Remedy, any Alternative, and AcceptAdvice if it applies, one line each.
func (d Difference) Advice() []string {
	lines := []string{d.Remedy, d.Alternative}
	if d.IsAcceptable {
		lines = append(lines, AcceptAdvice)
	}
	return slices.DeleteFunc(lines, func(line string) bool { return line == "" })
}

// These are the parts of the patterns. The name of a submatch says how maskPart masks it.
const (
	escapedText  = `(?:[^"\\]|\\.)*`
	workflow     = `workflow "` + escapedText + `"`
	quotedCall   = `"(?P<call>` + escapedText + `)"`
	quotedName   = `"(?P<name>` + escapedText + `)"`
	heldWait     = workflow + ` holds the wait ` + quotedCall + `, because the signal ` + quotedName
	undecodable  = ` cannot be decoded into .*?: (?:no value is stored|(?P<any>(?s:.*)))` // the decoder's error may quote the value
	resolvedCall = `(?:rewind the run to|undo the action by hand, and resolve) ` + quotedCall + `[^:\n]*: its resolved result`
	storedValue  = `(?:the checkpoint (?P<unquotedCall>(?s:.*?))|the input(?: of ` + workflow + `)?|` + resolvedCall + `)`
)

// differenceErrors has a pattern for each error of package flow that has a remedy.
var differenceErrors = []*regexp.Regexp{
	withRemedy(workflow + ` does not reach the stored call ` + quotedCall + `(?:, but stops at the new call ` + quotedCall + `)?`),
	withRemedy(workflow + ` passes another input to the stored call ` + quotedCall),
	withRemedy(workflow + ` has changed the order of its items, so another item reaches the call ` + quotedCall),
	withRemedy(quotedName + ` has begun as (?:a step|an action), but is now (?:a step|an action)`),
	withRemedy(quotedCall + ` has chosen ` + quotedCall + `, which is no longer among its sources`),
	withRemedy(`the run would end (?P<any>\w+) without reaching (?P<any>.*), which a rewind has kept`),
	withRemedy(`action "` + escapedText + `" of step ` + quotedName + ` is not registered in this engine`),
	withRemedy(`the run has version \d+, but this engine's code has version \d+`),
	withRemedy(`the workflow has not reached its next calls within a minute`),
	withRemedy(heldWait + ` cannot be decoded into .*?(?P<omitted>: .*)?`),
	withRemedy(heldWait + ` cannot be read: (?P<any>.*?)(?:, which .* does not read, and lacks .*, which would be zero)?`),
	withRemedy(heldWait + ` .*`),
	withRemedy(storedValue + ` has the member "(?P<detail>` + escapedText + `)", which the type .* would lose`),
	withRemedy(storedValue + undecodable),
	withRemedy(`(?:the call ` + quotedCall + `|` + workflow + `) has succeeded, but (?P<detail>(?s:.*))`),
}

// withRemedy returns the pattern of an error with the given cause. Its first submatch is the cause, which a newline ends.
func withRemedy(cause string) *regexp.Regexp { return regexp.MustCompile(`^(` + cause + `)\n`) }

var (
	number        = regexp.MustCompile(`\d+`)
	elementIndex  = regexp.MustCompile(`([[/.])\d+\b`) // in the path of a field, such as Items[3] or /Items/3
	restartSuffix = regexp.MustCompile(`~\d+$`)        // flow.Context.ChildID appends this suffix only after the parent has restarted
)

// ParseDifference parses text, the error that blocks the run with the given ID. It returns the zero Difference for any other kind of error.
func ParseDifference(text, runID string) Difference {
	for _, pattern := range differenceErrors {
		at := pattern.FindStringSubmatchIndex(text)
		if at == nil {
			continue
		}
		d := Difference{Text: text[:at[3]], NeedsResume: strings.HasPrefix(text, "the call ")}
		d.IsAcceptable = strings.HasSuffix(text, "\n"+AcceptAdvice)
		var rest string
		d.Remedy, rest, _ = strings.Cut(text[at[1]:], "\n")
		if strings.HasPrefix(rest, "If ") { // any other line describes this run only
			d.Alternative, _, _ = strings.Cut(rest, "\n")
		}
		end := 0
		for i, kind := range pattern.SubexpNames() {
			if kind != "" && at[2*i] >= 0 {
				d.Group += text[end:at[2*i]] + maskPart(kind, text[at[2*i]:at[2*i+1]], runID)
				end = at[2*i+1]
			}
		}
		d.Group += d.Text[end:]
		return d
	}
	return Difference{}
}

// maskPart replaces whatever differs between runs in a submatch of the given kind with "*".
func maskPart(kind, part, runID string) string {
	quotedID := strconv.Quote(runID)
	escapedID := quotedID[1 : len(quotedID)-1]
	switch kind {
	case "call":
		return maskCall(part, escapedID)
	case "unquotedCall":
		return maskCall(part, runID)
	case "name":
		return maskName(part, escapedID)
	case "omitted": // only some of the runs have this part
		return ""
	case "detail":
		return Group(elementIndex.ReplaceAllString(part, "${1}*"))
	}
	return "*"
}

// maskCall masks the name of a call such as "step pay", and keeps its kind.
func maskCall(call, runID string) string {
	kind, name, hasName := strings.Cut(call, " ")
	switch {
	case !hasName:
		return call
	case name == runID && (kind == "start" || kind == "child"):
		return kind + " *"
	}
	return kind + " " + maskName(name, runID)
}

// maskName masks the run's ID and all numbers in a name. A step "charge" in a run with the ID "charge" has that name by chance, so it stays
// in the same group as the step "charge" of other runs.
func maskName(name, runID string) string {
	if name != runID {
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
