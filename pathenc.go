package mongostore

import "strings"

// Timer paths become field names in the timers subdocument. MongoDB treats a dot as a path separator, so a
// dot is stored as U+FF0E, as the Python library harel does. Other problematic characters are escaped with
// U+FF3C and a letter, so that decodeTimerPath(encodeTimerPath(p)) == p for every path:
//
//	.            U+FF0E
//	U+FF0E       U+FF3C d
//	U+FF3C       U+FF3C e
//	leading $    U+FF3C s
//	empty path   U+FF3C z
//
// Keys written by harel decode to the same path as in harel: U+FF3C before any other character is literal.
const (
	fullwidthDot        = "\uFF0E"
	timerPathEscapeChar = "\uFF3C"
)

func encodeTimerPath(path string) string {
	if path == "" {
		return timerPathEscapeChar + "z"
	}
	if timerPathNeedsOnlyDotEscaping(path) {
		return strings.ReplaceAll(path, ".", fullwidthDot)
	}
	if path[0] == '$' {
		return timerPathEscapeChar + "s" + timerPathEncoder.Replace(path[1:])
	}
	return timerPathEncoder.Replace(path)
}

func timerPathNeedsOnlyDotEscaping(path string) bool {
	return path != "" && path[0] != '$' && !strings.Contains(path, fullwidthDot) && !strings.Contains(path, timerPathEscapeChar)
}

func decodeTimerPath(key string) string {
	if !strings.Contains(key, fullwidthDot) && !strings.Contains(key, timerPathEscapeChar) {
		return key
	}
	if key == timerPathEscapeChar+"z" {
		return ""
	}
	if rest, ok := strings.CutPrefix(key, timerPathEscapeChar+"s"); ok {
		return "$" + timerPathDecoder.Replace(rest)
	}
	return timerPathDecoder.Replace(key)
}

var (
	timerPathEncoder = strings.NewReplacer(timerPathEscapeChar, timerPathEscapeChar+"e", fullwidthDot, timerPathEscapeChar+"d", ".", fullwidthDot)
	timerPathDecoder = strings.NewReplacer(timerPathEscapeChar+"e", timerPathEscapeChar, timerPathEscapeChar+"d", fullwidthDot, fullwidthDot, ".")
)

// possibleFieldNamesOfTimer returns the field names under which a timer may be stored: the store's own, then that of
// the Python library harel if it differs.
func possibleFieldNamesOfTimer(path string) []string {
	names := []string{encodeTimerPath(path)}
	if other := pythonTimerFieldName(path); other != "" {
		names = append(names, other)
	}
	return names
}

// pythonTimerFieldName returns the field name under which the Python library harel stores the timer with this
// path. It returns "" if the store uses the same field name, or if decodeTimerPath would turn that field name
// into a different timer's path.
func pythonTimerFieldName(path string) string {
	if timerPathNeedsOnlyDotEscaping(path) {
		return ""
	}
	name := strings.ReplaceAll(path, ".", fullwidthDot)
	positional := name == "$" || strings.HasPrefix(name, "$[") // the server rejects positional operators as field names
	if positional || name == encodeTimerPath(path) || decodeTimerPath(name) != path {
		return ""
	}
	return name
}
