package monitor

import (
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/limits"
)

// quotaForm is the form that overrides one quota. Its fields are filled in with the quota in effect, because an override replaces the whole
// quota. With blank fields, an operator who changed only the rate would also make the concurrency unlimited.
type quotaForm struct {
	Limit, Key             string // the empty key stands for the total
	Concurrency, Rate, Per string
	IsOverridden           bool
}

func newQuotaForm(report *limits.Report, key string) quotaForm {
	q := report.QuotaInEffect(key)
	_, isOverridden := report.Overrides[key]
	f := quotaForm{Limit: report.Name, Key: key, IsOverridden: isOverridden}
	if q.Concurrency != 0 {
		f.Concurrency = strconv.Itoa(q.Concurrency)
	}
	if q.Rate != 0 {
		f.Rate = strconv.Itoa(q.Rate)
		f.Per = formatPeriod(q.Per)
	}
	return f
}

// formatQuota returns, for example, "20 at once, 600 per 1m".
func formatQuota(q limits.Quota) string {
	var parts []string
	if q.Concurrency > 0 {
		parts = append(parts, groupDigits(q.Concurrency)+" at once")
	}
	if q.Rate > 0 {
		parts = append(parts, groupDigits(q.Rate)+" per "+formatPeriod(q.Per))
	}
	switch {
	case q.Concurrency < 0:
		return "admits nothing"
	case len(parts) == 0:
		return "unlimited"
	}
	return strings.Join(parts, ", ")
}

// formatPeriod formats d exactly, such as "1m" or "1h30m", so that time.ParseDuration can read it back from a form. formatDuration would
// round it.
func formatPeriod(d time.Duration) string {
	text := d.String()
	if d%time.Minute == 0 {
		text = strings.TrimSuffix(text, "0s")
	}
	if d%time.Hour == 0 {
		text = strings.TrimSuffix(text, "0m")
	}
	return text
}

// parseQuota reads the fields of a quotaForm. An empty field means unlimited. It rejects 0, because 0 means unlimited in a flow.Quota: an
// operator who typed 0 to stop all work would remove the limit instead.
func parseQuota(r *pageRequest) (q limits.Quota, err error) {
	invalid := func(field, reason string) error {
		return invalidFormError(fmt.Sprintf("The field “%s” %s.", field, reason))
	}
	for _, number := range []struct {
		field, stop string
		value       *int
	}{{"Concurrency", "-1", &q.Concurrency}, {"Rate", "a concurrency of -1", &q.Rate}} {
		if typed := admin.TrimInvisible(r.form.Get(strings.ToLower(number.field))); typed != "" {
			if *number.value, err = strconv.Atoi(typed); err != nil {
				return q, invalid(number.field, "must be a whole number without separators, or empty")
			}
			if *number.value == 0 {
				return q, invalid(number.field, "must not be 0: leave it empty for unlimited, or enter "+number.stop+" to admit nothing")
			}
		}
	}
	if typed := removeRunes(r.form.Get("per"), admin.IsSpaceOrInvisible); typed != "" {
		if q.Per, err = time.ParseDuration(typed); err != nil {
			return q, invalid("Per", "must be a duration such as 10s, 1m or 24h, or empty")
		}
	}
	if field, reason := q.Problem(true); reason != "" {
		return q, invalid(field, reason)
	}
	return q, nil
}

// quotaChange is a validated request to override a quota, or to remove the override.
type quotaChange struct {
	report *limits.Report
	key    string
	quota  *limits.Quota // nil removes the override
}

func (m *monitor) readQuotaChange(r *pageRequest, selected []string) (c quotaChange, err error) {
	if len(selected) != 1 || selected[0] == "" {
		return c, invalidFormError("The form must name exactly one limit.")
	}
	c.key = unescapeFilterValue(r.form.Get("key"))
	if reason := limits.NameProblem(c.key); reason != "" {
		return c, invalidFormError("The key " + reason + ".")
	}
	if action, _ := parseActionForm(r.form); action == "override quota" {
		q, err := parseQuota(r)
		if err != nil {
			return c, err
		}
		c.quota = &q
	}
	switch c.report, err = m.readLimit(r.ctx, unescapeFilterValue(selected[0])); {
	case err != nil:
		return c, err
	case c.report.Err != nil:
		return c, m.explainLimitError(c.report.Err)
	case c.report.Declared == nil:
		text := "Nothing was changed. Start an engine that has this limit in Options.Limits first."
		return c, &pageError{Code: http.StatusConflict, Title: "The limit has no quotas", Text: text}
	}
	return c, nil
}

func (m *monitor) describeQuotaChange(r *pageRequest, selected []string) (*confirmationPage, error) {
	c, err := m.readQuotaChange(r, selected)
	if err != nil {
		return nil, err
	}
	subject := fmt.Sprintf("the total quota of “%s”", escapeAndTruncateLine(c.report.Name))
	if c.key != "" {
		subject = fmt.Sprintf("the quota of the key “%s” in “%s”", escapeAndTruncateLine(c.key), escapeAndTruncateLine(c.report.Name))
	}
	page := &confirmationPage{Selected: selected, Warning: "Work that it admits cannot be taken back."}
	for _, name := range []string{"key", "concurrency", "rate", "per"} {
		page.Fields = append(page.Fields, namedValue{name, r.form.Get(name)})
	}
	const change = "The quota changes from “%s” to “%s” for all engines. Runs and steps keep the slots that they have."
	_, isOverridden := c.report.Overrides[c.key]
	current := c.report.QuotaInEffect(c.key)
	switch {
	case c.quota != nil:
		page.Question = "Override " + subject + "?"
		page.Button = "Override"
		page.Consequence = fmt.Sprintf(change, formatQuota(current), formatQuota(*c.quota)) + " The override outlasts deploys."
	case isOverridden:
		page.Question = "Remove the override of " + subject + "?"
		page.Button = "Remove the override"
		page.Consequence = fmt.Sprintf(change, formatQuota(current), formatQuota(c.report.DeclaredQuota(c.key)))
	default:
		page.Question = "Nothing to remove"
		page.Consequence = "There is no override of " + subject + "."
	}
	return page, nil
}

func (m *monitor) changeQuota(r *pageRequest, selected []string) (string, error) {
	c, err := m.readQuotaChange(r, selected)
	if err != nil {
		return "", err
	}
	if _, isOverridden := c.report.Overrides[c.key]; c.quota == nil && !isOverridden {
		return "no override", nil
	}
	switch err := m.runs.limits.SetQuota(r.ctx, c.report.Name, c.key, c.quota, nil); {
	case errors.Is(err, mongostore.ErrInvalid):
		return "", &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed.", Detail: err.Error()}
	case err != nil:
		return "", m.explainLimitError(err)
	case c.quota == nil:
		return "override removed", nil
	}
	return "overridden", nil
}
