// Package causes groups error texts that differ only in details such as ports, IDs and timestamps.
package causes

import (
	"regexp"
	"strings"
)

// variableParts lists the parts of an error text that differ between failures with one cause, in the order in
// which Group replaces them. A pattern's submatch, if it has one, is kept. No pattern matches an HTTP status
// or a short error code, because those tell causes apart.
var variableParts = []*regexp.Regexp{
	// Dates, and times of day.
	regexp.MustCompile(`\b(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun),? )?\d{1,2} (?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec) \d{4}\b`),
	regexp.MustCompile(`\b\d{4}[-/]\d\d[-/]\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?(?:Z| ?[-+]\d\d:?\d\d)?)?`),
	// IPv6 addresses, UUIDs, IPv4 addresses and email addresses.
	regexp.MustCompile(`\[[0-9a-fA-F]*:[0-9a-fA-F:.]*(?:%\w+)?\]`),
	regexp.MustCompile(`(?i)[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}`),
	regexp.MustCompile(`\b\d{1,3}(?:\.\d{1,3}){3}\b`),
	regexp.MustCompile(`[\w.+-]+(?:@[\w-]+(?:\.[\w-]+)+)`),
	regexp.MustCompile(`\b\d\d:\d\d:\d\d(?:\.\d+)?\b`),
	// Ports, which follow an address, a host name with a dot, or the host of a URL.
	regexp.MustCompile(`(\*:|://[\w.-]+:|\blocalhost:|\btcp [\w.-]+:|\bport )\d{1,5}\b`),
	// Durations.
	regexp.MustCompile(`\b(?:\d+(?:\.\d+)?(?:ns|µs|us|ms|s|m|h))+\b`),
	// Numbers in IDs such as order-17, user_4, /orders/17, #17, id=17 and "order 17".
	regexp.MustCompile(`([A-Za-z*][-_]|[a-z]/|#|\b(?i:\w*id|order|user|customer|account|invoice|payment|job|task|run|execution|item|record|row|goroutine|attempt|seq|offset)"?[=: ] ?"?)\d+\b`),
}

// word matches what may be a generated ID; see looksGenerated.
var word = regexp.MustCompile(`[0-9A-Za-z]+`)

// errorCode matches a word that is kept although it has many digits, with the name that precedes it.
var errorCode = regexp.MustCompile(`(?i)\b(?:code|status|error|errno|sqlstate)"?[=: ] ?"?\(?$`)

// Group returns text with each address, port, ID, timestamp and duration replaced by "*". Failures with the same
// cause have the same group.
func Group(text string) string {
	if !strings.ContainsAny(text, "0123456789@") {
		return text
	}
	for _, part := range variableParts {
		text = part.ReplaceAllString(text, "${1}*")
	}
	var grouped strings.Builder
	end := 0
	for _, at := range word.FindAllStringIndex(text, -1) {
		if w := text[at[0]:at[1]]; looksGenerated(w) && !(len(w) <= 6 && errorCode.MatchString(text[max(0, at[0]-16):at[0]])) {
			grouped.WriteString(text[end:at[0]] + "*")
			end = at[1]
		}
	}
	return grouped.String() + text[end:]
}

// looksGenerated reports whether a word is a number of four or more digits, or a long word with several digits.
func looksGenerated(word string) bool {
	digits := 0
	for _, c := range word {
		if '0' <= c && c <= '9' {
			digits++
		}
	}
	isHex := strings.Trim(word, "0123456789abcdef") == ""
	return digits == len(word) && digits >= 4 || len(word) >= 8 && (digits >= 3 || isHex && digits > 0) || len(word) >= 14 && digits > 0
}

// Matches reports whether pattern is a part of text or of its group, so that a printed group works as a filter.
func Matches(text, pattern string) bool {
	return strings.Contains(text, pattern) || strings.Contains(pattern, "*") && strings.Contains(Group(text), pattern)
}
