// Package causes groups error texts that differ only in details such as ports, IDs and timestamps.
package causes

import (
	"regexp"
	"strings"
)

// variableParts matches the parts of an error text that differ between failures with the same cause, in the order in which Group replaces
// them with "*". If a pattern has a submatch, that text is kept, such as "localhost:" before a port. No pattern matches an HTTP status or a
// short error code, because a 404 and a 503 have different causes.
var variableParts = []*regexp.Regexp{
	// Dates, and times of day.
	regexp.MustCompile(`\b(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun),? )?\d{1,2} (?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec) \d{4}\b`),
	regexp.MustCompile(`\b(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun) (?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec) +\d{1,2}\b`),
	regexp.MustCompile(`\b\d{4}[-/]\d\d[-/]\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?(?:Z| ?[-+]\d\d:?\d\d)?)?`),
	// IPv6 addresses, UUIDs, IPv4 addresses and email addresses.
	regexp.MustCompile(`\[[0-9a-fA-F]*:[0-9a-fA-F:.]*(?:%\w+)?\]`),
	regexp.MustCompile(`(?i)[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}`),
	regexp.MustCompile(`\b\d{1,3}(?:\.\d{1,3}){3}\b`),
	regexp.MustCompile(`[\w.+-]+(?:@[\w-]+(?:\.[\w-]+)+)`),
	regexp.MustCompile(`\b\d\d:\d\d:\d\d(?:\.\d+)?\b`),
	// Ports, which follow an address, a host name with a dot, or the host of a URL.
	regexp.MustCompile(`(\*:|://[\w.-]+:|\blocalhost:|\btcp [\w.-]+:|\bport )\d{1,5}\b`),
	// Durations, and the monotonic clock reading that time.Time prints.
	regexp.MustCompile(`\b(?:\d+(?:\.\d+)?(?:ns|µs|us|ms|s|m|h))+\b|\b\d+(?:\.\d+)? (?:millisecond|second|minute|hour)s?\b|\bm=[-+]\d+\.\d+`),
	// Request IDs, which may be in base64 or lack digits.
	regexp.MustCompile(`(?i)((?:request|host|trace|correlation)[-_ ]?id"?[=:] ?"?)[\w+/=-]{8,}`),
}

// numberInID matches the numbers in order-17, user_4, /orders/17, #17, id=17, "order 17" and ?page=17, in the duplicate keys of SQL
// servers, and in the connection IDs of the MongoDB driver. Its submatch is the text before the number, which Group keeps.
var numberInID = regexp.MustCompile(`([A-Za-z*][-_]|[a-z]/|#|\[-|[?&]\w+=|\)=\(|\bentry '|` +
	`(?:(?:\b|_)(?i:(?:[gpu]|tx|` + idNouns + `)?id)|[a-z]I[Dd])"?[=: ] ?"?|\b(?i:` + idNouns + `)(?:[= ]|": ?)"?)\d+\b`)

const idNouns = `order|user|customer|account|invoice|payment|job|task|run|execution|item|record|row|goroutine|attempt|seq|offset`

// word matches a run of letters and digits. Group masks such a word if looksGenerated takes it for an ID.
var word = regexp.MustCompile(`[0-9A-Za-z]+`)

// errorCodeLabel matches a label such as "code=" or "Error " at the end of a text. A short number after such a label is an error code, such
// as 11000, so Group does not mask it as an ID.
var errorCodeLabel = regexp.MustCompile(`(?:Code|Status|Error|(?:\b|_)(?i:code|status|err|error|errno|sqlstate|close|http|ora|tns))"? ?[-_=:\[ ] ?"?\(?-?$`)

// wellKnownCode matches the error codes of Microsoft Entra ID, MongoDB and Windows, which look like IDs.
var wellKnownCode = regexp.MustCompile(`^(?:(?:AADSTS|Location)\d+|0x8[0-9A-Fa-f]{7})$`)

// nameWithNumber matches names such as EC2ThrottledException and uploadToS3Bucket, which contain digits but are not IDs.
var nameWithNumber = regexp.MustCompile(`^(?:(?:[a-z]{5}|[A-Za-z]*[A-Z][a-z]{4})[A-Za-z]*\d{1,3}[A-Za-z]*|[A-Za-z]+\d{1,3}[A-Za-z]*[A-Z][a-z]{4}[A-Za-z]*)$`)

// Group returns text with each address, port, ID, timestamp and duration replaced by "*". Failures with the same
// cause have the same group.
func Group(text string) string {
	if !strings.ContainsAny(text, "0123456789@_") {
		return text
	}
	for _, part := range variableParts {
		text = part.ReplaceAllString(text, "${1}*")
	}
	var numbers, words [][2]int
	for _, at := range numberInID.FindAllStringSubmatchIndex(text, -1) {
		numbers = append(numbers, [2]int{at[3], at[1]})
	}
	text = maskUnlessErrorCode(text, numbers)
	for _, at := range word.FindAllStringIndex(text, -1) {
		if looksGenerated(text[at[0]:at[1]], strings.HasSuffix(text[:at[0]], "_")) {
			words = append(words, [2]int(at))
		}
	}
	return maskUnlessErrorCode(text, words)
}

// maskUnlessErrorCode replaces each of the given ranges of text by "*", unless it is labelled as an error code.
func maskUnlessErrorCode(text string, ranges [][2]int) string {
	const (
		maxCodeBytes  = 6
		maxLabelBytes = 16
	)
	var masked strings.Builder
	end := 0
	for _, at := range ranges {
		if at[1]-at[0] > maxCodeBytes || !errorCodeLabel.MatchString(text[max(0, at[0]-maxLabelBytes):at[0]]) {
			masked.WriteString(text[end:at[0]] + "*")
			end = at[1]
		}
	}
	return masked.String() + text[end:]
}

// looksGenerated reports whether a word is probably a generated ID: a number of four or more digits, or a long word with several digits.
// hasPrefix is true if the word follows an underscore, as in "cus_NffrFeUfNVHibk". A long word then also counts if it has a digit or many
// capital letters.
func looksGenerated(word string, hasPrefix bool) bool {
	digits := 0
	capitals := 0
	for _, c := range word {
		switch {
		case '0' <= c && c <= '9':
			digits++
		case 'A' <= c && c <= 'Z':
			capitals++
		}
	}
	switch {
	case len(word) < 8:
		return digits == len(word) && digits >= 4
	case hasPrefix && len(word) >= 14 && (digits > 0 || 4*capitals >= len(word) && capitals < len(word)):
		return true
	}
	isHex := strings.Trim(word, "0123456789abcdef") == ""
	hasDigits := digits >= 3 || digits > 0 && (isHex || len(word) >= 14)
	return hasDigits && !wellKnownCode.MatchString(word) && (isHex || !nameWithNumber.MatchString(word))
}

// Matches reports whether text or Group(text) contains pattern, so that a result of Group can be used as a filter.
func Matches(text, pattern string) bool {
	return strings.Contains(text, pattern) || strings.Contains(pattern, "*") && strings.Contains(Group(text), pattern)
}
