package admin

import (
	"context"
	"errors"
	"regexp"
	"strconv"
	"strings"
	"unicode"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// DeliveryStatuses are the statuses of an outbox delivery. Do not modify the slice.
var DeliveryStatuses = []string{"pending", "processing", "waiting", "dead", "completed"}

// UnpackPage returns the items of a page of deliveries and the cursor of the next page.
func UnpackPage(page *outbox.Page, err error) ([]outbox.Delivery, string, error) {
	if err != nil {
		return nil, "", err
	}
	return page.Items, page.Next, nil
}

// HasMatch reports whether an execution matches opts.
func (e *Executions) HasMatch(ctx context.Context, opts mongostore.ListOptions) (bool, error) {
	opts.Limit = 1
	page, err := e.List(ctx, opts)
	return err == nil && len(page.Items) > 0, err
}

// FindSummary returns the summary of an execution, or nil if the ID is invalid or no execution has it. Unlike Inspect, it does not fetch
// the snapshot.
func (e *Executions) FindSummary(ctx context.Context, id string) (*mongostore.Summary, error) {
	page, err := e.List(ctx, mongostore.ListOptions{IDPrefix: id, Limit: 1}) // an ID sorts before those that extend it
	switch {
	case errors.Is(err, mongostore.ErrInvalid):
		return nil, nil
	case err != nil || len(page.Items) == 0 || page.Items[0].ID != id:
		return nil, err
	}
	return &page.Items[0], nil
}

var listSeparatorPattern = regexp.MustCompile(` *, *`)

// SplitList splits a filter's list of values at each comma and the spaces around it. It removes no other spaces, and keeps empty values.
func SplitList(list string) []string { return listSeparatorPattern.Split(list, -1) }

// IsInvisible reports whether r is a control or format character, such as a line break or a zero-width space.
func IsInvisible(r rune) bool { return unicode.In(r, unicode.Cc, unicode.Cf) }

// IsSpaceOrInvisible reports whether r is white space, or IsInvisible.
func IsSpaceOrInvisible(r rune) bool { return unicode.IsSpace(r) || IsInvisible(r) }

// TrimInvisible removes the white space and the invisible characters that surround pasted text.
func TrimInvisible(text string) string { return strings.TrimFunc(text, IsSpaceOrInvisible) }

// Unquote removes the pair of quotes that a shell command, a log line or a chat program puts around a name.
func Unquote(s string) string {
	if strings.HasPrefix(s, `"`) {
		if text, err := strconv.Unquote(s); err == nil {
			return text
		}
	}
	for _, q := range [][2]string{{"'", "'"}, {`"`, `"`}, {"`", "`"}, {"“", "”"}, {"‘", "’"}} {
		inner, opens := strings.CutPrefix(s, q[0])
		if inner, closes := strings.CutSuffix(inner, q[1]); opens && closes {
			return strings.ReplaceAll(inner, `'\''`, "'")
		}
	}
	return s
}

// TypographicQuotes are the quotes that a word processor puts in the place of ' and ".
const TypographicQuotes = "‘’‚“”„«»"

// StripPasted removes the white space, invisible characters and quotes around text, even quotes that do not form a pair.
func StripPasted(text string) string {
	return TrimInvisible(strings.Trim(Unquote(TrimInvisible(text)), TypographicQuotes+`'"`))
}

// Pluralize returns n with the words that agree with it, as in "1 run is".
func Pluralize[N int | int64](n N, singular, plural string) string {
	if n == 1 {
		return "1 " + singular
	}
	return strconv.FormatInt(int64(n), 10) + " " + plural
}
