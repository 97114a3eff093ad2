package monitor

import (
	"fmt"
	"net/url"
	"strings"
	"time"
)

// startPeriod filters runs by their start time. It has either a Preset, such as the last hour, or explicit bounds in From and Until.
type startPeriod struct {
	Preset      string    // a key of presetLengths
	From, Until time.Time // Until is exclusive
}

var presetLengths = map[string]time.Duration{"hour": time.Hour, "day": 24 * time.Hour, "week": 7 * 24 * time.Hour}

// parseStartPeriod reads the query parameters "period", "from" and "until". If a time is given, it ignores the preset in "period", because
// the form also submits the preset that was chosen before.
func parseStartPeriod(query url.Values) (p startPeriod, err error) {
	p.Preset = strings.ToLower(tidy(query.Get("period")))
	if p.Preset != "" && presetLengths[p.Preset] == 0 {
		return p, invalidRequestError(`The parameter "period" must be "hour", "day" or "week".`)
	}
	if p.From, err = parseTimeParameter(query, "from"); err != nil {
		return p, err
	}
	if p.Until, err = parseTimeParameter(query, "until"); err != nil {
		return p, err
	}
	if !p.Until.IsZero() && !p.Until.After(p.From) {
		return p, invalidRequestError(`The parameter "until" must be later than "from".`)
	}
	if !p.From.IsZero() || !p.Until.IsZero() {
		p.Preset = ""
	}
	return p, nil
}

// parseTimeParameter accepts the formats of a form field, of the monitor's pages, and of RFC 3339.
func parseTimeParameter(query url.Values, name string) (time.Time, error) {
	typed := strings.ToUpper(tidy(query.Get(name)))
	if typed == "" {
		return time.Time{}, nil
	}
	typed = strings.Replace(strings.TrimSpace(strings.TrimSuffix(typed, "UTC")), " ", "T", 1)
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04Z07:00", "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateOnly} {
		if t, err := time.Parse(layout, typed); err == nil && t.Unix() >= 0 && t.UTC().Year() <= 9999 {
			return t.UTC().Truncate(time.Millisecond), nil
		}
	}
	return time.Time{}, invalidRequestError(fmt.Sprintf("The parameter %q must be a time in UTC since 1970, such as 2026-03-12T09:30.", name))
}

// IsSet reports whether the period has a preset or a bound.
func (p startPeriod) IsSet() bool { return p != startPeriod{} }

// FromField formats From for a URL or an input of type datetime-local.
func (p startPeriod) FromField() string { return formatTimeField(p.From) }

// UntilField formats Until as FromField formats From.
func (p startPeriod) UntilField() string { return formatTimeField(p.Until) }

func formatTimeField(t time.Time) string {
	switch {
	case t.IsZero():
		return ""
	case t.Equal(t.Truncate(time.Minute)):
		return t.Format("2006-01-02T15:04")
	}
	return t.Format("2006-01-02T15:04:05.999")
}

func (p startPeriod) bounds(now time.Time) (from, before time.Time) {
	if p.Preset != "" {
		return now.Add(-presetLengths[p.Preset]), time.Time{}
	}
	return p.From, p.Until
}

// describe returns the period's conditions in words. verb names the event that the period applies to, such as "started".
func (p startPeriod) describe(verb string) (conditions []string) {
	if p.Preset != "" {
		conditions = append(conditions, verb+" in the last "+p.Preset)
	}
	if !p.From.IsZero() {
		conditions = append(conditions, verb+" at or after "+strings.Replace(p.FromField(), "T", " ", 1)+" UTC")
	}
	if !p.Until.IsZero() {
		conditions = append(conditions, verb+" before "+strings.Replace(p.UntilField(), "T", " ", 1)+" UTC")
	}
	return conditions
}
