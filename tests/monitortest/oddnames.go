package monitortest

import (
	"errors"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// OddNames returns strings that break HTML, URLs, HTTP headers or terminals unless they are escaped.
func OddNames(t testing.TB) []string { return mongotest.Sample(t, oddNames) }

var oddNames = []string{
	`<script>document.title="broken in"</script>`, `"><img src=x onerror=alert(1)>`, `a/b/../c?d=e&f#g`, `'single' "double"`,
	"two\nlines", "two\r\nSet-Cookie: a=b", `{{.Title}}`, "100%", "%41%0A%25", "a=b", "a+b c", " a space at both ends ", "javascript:alert(1)",
	"\x1b[31mred", "\u202egnp.exe", "größe 量 🧵", strings.Repeat("long", 600), "\\n", "<!-- ", "--></style>",
}

// FillOddNames stores each of OddNames in every field that holds application text.
func (s *Shop) FillOddNames(t testing.TB) {
	t.Helper()
	for _, name := range OddNames(t) {
		short := name[:min(len(name), 1000)] // fits the length limit of a label
		parent := &Order{Header: mongostore.Header{ID: name, DefinitionID: name, Status: name, Outcome: name, ActivePath: name}, Customer: short, Owner: short}
		s.Commit(t, parent, mongostore.Changes{
			Emits:  []mongostore.Emit{{TargetID: name, Event: name}, {TargetID: name, Event: name}},
			Spawns: []mongostore.Spawn{{ChildID: name + "-child", RootPath: name, Input: map[string]any{name: name}}},
			Timers: []mongostore.TimerOp{{Path: name, FireAt: s.Clock.Now()}}, Trace: map[string]any{"name": name, "parts": []string{name}},
		})
		child := &Order{Header: mongostore.Header{ID: name + "-child", ParentID: name}}
		s.Commit(t, child, mongostore.Changes{Emits: []mongostore.Emit{{TargetID: name, Event: name}}, Timers: []mongostore.TimerOp{{Path: name, FireAt: s.Clock.Now()}}})
		handler := strings.ReplaceAll(short, ":", ";")
		s.Publish(t,
			outbox.Message{ID: short, Type: short, Key: short, Payload: name, Headers: map[string]any{name: name}, Handlers: []string{handler}},
			outbox.Message{ID: short + "-2", Type: short, Key: short, Payload: name, Handlers: []string{handler}})
		s.buryNextDelivery(t, handler, errors.New(name))
	}
	s.Deliver(t, func(id string) error {
		if strings.HasSuffix(id, "-child") {
			return &PermanentError{Err: errors.New(id)}
		}
		return errors.New(id)
	})
}

// buryNextDelivery claims the next delivery of an outbox handler and dead-letters it.
func (s *Shop) buryNextDelivery(t testing.TB, handler string, cause error) {
	t.Helper()
	deliveries, err := s.Outbox.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{handler}})
	require.NoError(t, err)
	require.NotEmpty(t, deliveries)
	require.NoError(t, s.Outbox.Bury(t.Context(), deliveries[0], cause))
}
