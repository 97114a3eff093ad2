package main

import (
	"errors"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const (
	dayLength   = 24 * time.Hour
	maxDuration = time.Duration(math.MaxInt64) // about 292 years
)

// Each of these errors completes a message that begins with the name of a flag. They do not repeat the input, which may be a misplaced
// connection string with a password.
var (
	errDurationSyntax   = errors.New("must be a duration such as 30d, 12h, 2w or 1d12h")
	errDurationUnit     = errors.New("needs a unit after each number, such as 30d, 12h or 90s")
	errDurationNegative = errors.New("must not be negative; use a duration such as 30d")
	errDurationRange    = errors.New("must be less than 292 years; use a duration such as 30d")
	errDurationCalendar = errors.New("cannot be in months or years, whose length varies; use days, such as 180d")
	errDurationCapitalM = errors.New("has the unit M, which may mean minutes or months; use m for minutes, or days, such as 180d")
	errDurationComma    = errors.New("must not have a comma in a number; write 1.5d or 1000d")
	errDateSyntax       = errors.New("must be a date such as 2026-01-31, or a time with seconds and a zone, such as 2026-01-31T12:00:00Z")
	errDateInFuture     = errors.New("must not be in the future; a date is in UTC")
)

// durationUnit is a unit of time with the names by which users may write it.
type durationUnit struct {
	length       time.Duration
	symbol, word string
	aliases      string
}

var durationUnits = []durationUnit{
	{7 * dayLength, "w", "week", "wk wks"},
	{dayLength, "d", "day", ""},
	{time.Hour, "h", "hour", "hr hrs"},
	{time.Minute, "m", "minute", "min mins"},
	{time.Second, "s", "second", "sec secs"},
	{time.Millisecond, "ms", "millisecond", ""},
	{time.Microsecond, "us", "microsecond", "µs μs"},
	{time.Nanosecond, "ns", "nanosecond", ""},
}

// printedUnits omits weeks, because "90 days" is easier to check than "12 weeks 6 days".
var printedUnits = durationUnits[1:]

var (
	durationTermPattern = regexp.MustCompile(`^(\d+\.?\d*|\.\d+) ?(\pL*),? ?(?:and )?`)
	calendarUnitPattern = regexp.MustCompile(`^(mo|mon|mth|month|y|yr|year)s?$`)
	commaNumberPattern  = regexp.MustCompile(`\d,\d`)
	datePattern         = regexp.MustCompile(`^\d+[-/]\d|^\d+\.\d+\.\d`)
)

// parseDuration parses a duration that is not negative. It accepts Go's syntax, and also days and weeks, units
// as words, and spaces: "1d12h", "1.5d", "90 days". A day is always 24 hours.
func parseDuration(text string) (total time.Duration, err error) {
	text = strings.Join(strings.Fields(text), " ")
	text, negative := strings.CutPrefix(strings.TrimPrefix(text, "+"), "-")
	switch {
	case text == "0":
		return 0, nil
	case text == "":
		return 0, errDurationSyntax
	case commaNumberPattern.MatchString(text):
		return 0, errDurationComma
	}
	for text != "" {
		m := durationTermPattern.FindStringSubmatch(text)
		if m == nil {
			return 0, errDurationSyntax
		}
		term, err := parseDurationTerm(m[1], m[2])
		if err != nil {
			return 0, err
		}
		if term > maxDuration-total {
			return 0, errDurationRange
		}
		total += term
		text = text[len(m[0]):]
	}
	if negative && total > 0 {
		return 0, errDurationNegative
	}
	return total, nil
}

func parseDurationTerm(number, unitName string) (time.Duration, error) {
	name := strings.ToLower(unitName)
	switch {
	case name == "":
		return 0, errDurationUnit
	case unitName == "M":
		return 0, errDurationCapitalM
	case calendarUnitPattern.MatchString(name):
		return 0, errDurationCalendar
	}
	for _, unit := range durationUnits {
		if !strings.Contains(" "+unit.symbol+" "+unit.word+" "+unit.word+"s "+unit.aliases+" ", " "+name+" ") {
			continue
		}
		symbol := unit.symbol
		factor := time.Duration(1)
		if unit.length > time.Hour { // time.ParseDuration has no unit above hours
			symbol = "h"
			factor = unit.length / time.Hour
		}
		d, err := time.ParseDuration(number + symbol)
		if err != nil || d > maxDuration/factor {
			return 0, errDurationRange
		}
		return d * factor, nil
	}
	return 0, errDurationSyntax
}

// parseCutoff returns the time that text names, either as an age or as a date or time in the past.
func parseCutoff(text string, now time.Time) (time.Time, error) {
	text = strings.Join(strings.Fields(text), " ")
	if !datePattern.MatchString(text) {
		age, err := parseDuration(strings.TrimSuffix(text, " ago"))
		return now.Add(-age), err
	}
	t, err := parseTime(text)
	switch {
	case err != nil:
		return t, err
	case t.After(now):
		return t, errDateInFuture
	case now.Sub(t) == maxDuration:
		return t, errDurationRange
	}
	return t, nil
}

// parseTime parses a time in RFC 3339 or as the command prints it, or a date. A date is in UTC, so that the result does not depend on the
// machine.
func parseTime(text string) (time.Time, error) {
	for _, layout := range []string{time.RFC3339, printedTimeLayout, time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			return t, nil
		}
	}
	return time.Time{}, errDateSyntax
}

// formatDuration formats d in its largest unit and the next one, such as "1d 23h", "3m" or "59s".
func formatDuration(d time.Duration) string {
	for i, unit := range printedUnits {
		if d < unit.length || d < time.Second {
			continue
		}
		text := strconv.FormatInt(int64(d/unit.length), 10) + unit.symbol
		if next := printedUnits[i+1]; next.length >= time.Second && d%unit.length >= next.length {
			text += " " + strconv.FormatInt(int64(d%unit.length/next.length), 10) + next.symbol
		}
		return text
	}
	return "0s"
}

// spellDuration formats d exactly and in words, such as "1 day 12 hours".
func spellDuration(d time.Duration) string {
	if d <= 0 {
		return "0 seconds"
	}
	var words []string
	for _, unit := range printedUnits {
		if d >= unit.length {
			words = append(words, pluralize(int64(d/unit.length), unit.word, unit.word+"s"))
			d %= unit.length
		}
	}
	return strings.Join(words, " ")
}
