// Package cron starts workflow runs by cron expressions. [Register] adds schedules that can change at run time, such as one for each
// customer:
//
//	reports := cron.Register(e, "reports", report, func(customer string, at time.Time) (string, flow.StartOptions) {
//		return customer, flow.StartOptions{} // the input and the options of a run of the workflow report
//	})
//	err := reports.Set(ctx, "acme", cron.Spec{Cron: "0 7 * * MON", Zone: "Europe/Berlin"})
//
// For a schedule that is fixed in the code, [Parse] returns the function next that [flow.Workflow.Schedule] takes. docs/flow/schedules.md
// is the guide.
//
// It is a separate package so that only its users build its parser, github.com/robfig/cron.
package cron

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	robfig "github.com/robfig/cron/v3"
)

// Parse returns a function that returns the first time after its argument at which spec matches the clock in loc. The result is in loc. The
// function is safe for concurrent use.
//
// spec has five fields: minute (0-59), hour (0-23), day of month (1-31), month (1-12 or JAN-DEC) and day of week (0-7 or SUN-SAT; both 0
// and 7 are Sunday). A field is a list, such as "1,15", of values, ranges such as "MON-FRI", and "*". Each may have a step, as in "*/15" or
// "9-17/2". If neither day field is "*", a day matches if either field does. spec may instead be one of @yearly, @annually, @monthly,
// @weekly, @daily, @midnight and @hourly.
//
// When the clock changes, skipped times run once, at the end of the gap, and repeated times run only the first time. An expression that
// matches all 24 hours follows real time instead. See docs/flow/schedules.md#time-zones.
//
// Returns a *mongostore.ValidationError if loc is nil, or if spec is malformed, never matches or has over 1,024 bytes. It also rejects a
// step that is longer than its field, such as "*/90" for minutes, a "TZ=" prefix, and @every.
func Parse(spec string, loc *time.Location) (next func(time.Time) time.Time, err error) {
	parsed, err := parseSpec(spec)
	if err != nil {
		return nil, invalid("spec", err.Error())
	}
	if loc == nil {
		return nil, invalid("loc", "must not be nil")
	}
	return schedule{parsed, loc}.next, nil
}

const maxSpecBytes = 1024

// parseSpec returns a schedule in UTC.
func parseSpec(spec string) (*robfig.SpecSchedule, error) {
	if len(spec) > maxSpecBytes {
		return nil, fmt.Errorf("must have at most %d bytes, got %d", maxSpecBytes, len(spec))
	}
	normalized, err := normalize(strings.Fields(spec))
	if err != nil {
		return nil, err
	}
	parsed, err := robfig.ParseStandard(normalized)
	if err != nil {
		return nil, err
	}
	s := parsed.(*robfig.SpecSchedule) // only @every has another type
	s.Location = time.UTC
	if leapYear := time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC); s.Next(leapYear).IsZero() {
		return nil, errors.New("never matches, because none of its months has one of its days")
	}
	return s, nil
}

// normalize returns the expression for the parser. It rejects the input that the parser would misread or panic on.
func normalize(fields []string) (string, error) {
	spec := strings.Join(fields, " ")
	switch {
	case strings.HasPrefix(spec, "TZ="), strings.HasPrefix(spec, "CRON_TZ="):
		return "", errors.New("must not name a time zone; pass the zone separately")
	case strings.HasPrefix(spec, "@every"):
		return "", errors.New("@every is not supported; for a fixed interval, use a step, as in */15 * * * *")
	case strings.HasPrefix(spec, "@"):
		return spec, nil
	case len(fields) != len(fieldFormats):
		return "", fmt.Errorf("must have 5 fields (minute, hour, day of month, month, day of week), got %d", len(fields))
	}
	for i, format := range fieldFormats {
		items := strings.Split(fields[i], ",")
		for j, text := range items {
			item, ok := parseItem(text)
			if ok && i == dayOfWeekField {
				items[j] = item.withSundayAsZero()
			}
			switch {
			case !ok:
				return "", fmt.Errorf("%s: %q is not a value, a range or *, with an optional positive step", format.name, text)
			case item.step > format.maxStep:
				return "", fmt.Errorf("%s: the step of %q must be at most %d", format.name, text, format.maxStep)
			case !isValidInField(items[j], i): // the parser's error would not name the field
				return "", fmt.Errorf("%s: %q must be within %s, and a range must not wrap around", format.name, text, format.values)
			}
		}
		fields[i] = strings.Join(items, ",")
	}
	return strings.Join(fields, " "), nil
}

func isValidInField(item string, field int) bool {
	fields := []string{"*", "*", "*", "*", "*"}
	fields[field] = item
	_, err := robfig.ParseStandard(strings.Join(fields, " "))
	return err == nil
}

var fieldFormats = [...]struct {
	name, values string
	maxStep      int
}{
	{"minute", "0-59", 60}, {"hour", "0-23", 24}, {"day of month", "1-31", 31},
	{"month", "1-12 or JAN-DEC", 12}, {"day of week", "0-7 or SUN-SAT", 7},
}

const dayOfWeekField = 4

// listItem is one item of a field's list, such as "9-17/2". The fields first and last are the bounds of its range. For a single value last
// is empty, and for "*" both are.
type listItem struct {
	text, first, last string
	step              int
}

var itemPattern = regexp.MustCompile(`^(?:[*?]|(\w+)(?:-(\w+))?)(?:/(\d+))?$`)

func parseItem(text string) (item listItem, ok bool) {
	match := itemPattern.FindStringSubmatch(text)
	if match == nil {
		return item, false
	}
	item = listItem{text: text, first: match[1], last: match[2], step: 1}
	if match[3] != "" {
		item.step, _ = strconv.Atoi(match[3]) // the largest int if it overflows
	}
	return item, item.step > 0
}

// withSundayAsZero rewrites the days of the week that the parser rejects: the value 7, and a range that ends on Sunday, such as "FRI-SUN".
func (item listItem) withSundayAsZero() string {
	const sunday = 7
	first := dayNumber(item.first)
	last := dayNumber(item.last)
	if first > 0 && last == 0 {
		last = sunday
	}
	switch {
	case first == sunday && (item.last == "" || last == sunday):
		return "0"
	case first < 0, first > sunday, last != sunday:
		return item.text
	case (sunday-first)%item.step == 0:
		return fmt.Sprintf("%d-6/%d,0", first, item.step)
	default:
		return fmt.Sprintf("%d-6/%d", first, item.step)
	}
}

// dayNumber returns -1 if text is neither a number nor the name of a day.
func dayNumber(text string) int {
	if n, err := strconv.Atoi(text); err == nil {
		return n
	}
	return slices.Index([]string{"sun", "mon", "tue", "wed", "thu", "fri", "sat"}, strings.ToLower(text))
}
