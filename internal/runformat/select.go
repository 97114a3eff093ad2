package runformat

import "strings"

// SelectPrefix begins the name of a call of Select.
const SelectPrefix = "select "

// SelectSignalInfix joins the name of a pending Select and one of its signals into the name of another pending call.
const SelectSignalInfix = ": signal "

// SelectOfSource returns the pending Select to which the pending call with the given name adds a signal, or "" if there is none.
// Both names may contain the infix, so the name alone cannot tell.
func SelectOfSource(name string, isPending map[string]bool) string {
	if !strings.HasPrefix(name, SelectPrefix) {
		return ""
	}
	for end := len(name); end > 0; {
		if end = strings.LastIndex(name[:end], SelectSignalInfix); end > 0 && isPending[name[:end]] {
			return name[:end]
		}
	}
	return ""
}
