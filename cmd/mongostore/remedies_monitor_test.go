package main

import (
	"context"
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

// remedyColumns are the columns of remedyTable: command lines, and actions of the monitor.
var remedyColumns = []string{
	"retry r", "retry -all", "monitor retry run",
	"resume r", "monitor resume run", "monitor resume previewed runs",
	"repair r", "monitor repair",
}

// remedyTable has the effect of each remedy on the run "r", as describeEffect names it, and any exit code other than 0.
// Each key lists the events with which stageRun produces the state.
var remedyTable = map[string]string{
	"succeed":                        "-      -       -        -       -       -         -      -",
	"succeed finish":                 "-      -       -        -/1     -       -         -      -",
	"succeed terminate":              "-      -       -        -/1     -       -         -      -",
	"succeed bury":                   "-/1    -       -        requeue requeue requeue   -      -",
	"fail":                           "-/1    -       -        reopen  reopen  reopen    -      -",
	"panic":                          "commit commit  commit   commit  commit  commit    -      -",
	"back-off":                       "commit commit  commit   commit  commit  commit    -      -",
	"back-off pause":                 "-/1    -       commit   unpause commit  commit    -      -",
	"back-off bury":                  "-/1    requeue -        requeue requeue requeue   -      -",
	"back-off wake bury":             "-/1    -       -        requeue requeue requeue   -      -",
	"back-off wake claim":            "commit commit  commit   commit  commit  commit    -      -",
	"back-off fill-limit wake drain": "-      -       -        -       -       -         -      -",
	"fill-limit enqueue unindex":     "-      -       -        -       -       -         commit commit",
	"enqueue unindex":                "-      -       -        -       -       -         commit commit",
	"enqueue unindex bury":           "-/1    -       -        requeue requeue requeue   -      -",
}

func TestRemediesOfTheCommandAndTheMonitor(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stages a run for each remedy and state")
	for events, effects := range remedyTable {
		for i, remedy := range remedyColumns {
			t.Run(events+"/"+remedy, func(t *testing.T) {
				s := stageRun(t, events)
				before := s.inspect(t, "r")
				code, output := s.applyRemedy(t, remedy)
				effect := describeEffect(before, s.inspect(t, "r"))
				if code != exitOK {
					effect += fmt.Sprint("/", code)
				}
				require.Equal(t, strings.Fields(effects)[i], effect, output)
				if strings.Contains(remedy, "repair") {
					require.Equal(t, events == "enqueue unindex", strings.Contains(output, "mongostore limits repair"), output)
					require.Equal(t, events == "enqueue unindex bury", strings.Contains(output, "may not get a slot"), output)
				}
			})
		}
	}
}

func describeEffect(before, after *mongostore.Inspection) string {
	switch {
	case len(after.Dead) < len(before.Dead):
		return "requeue"
	case !after.Summary.PausedAt.Equal(before.Summary.PausedAt):
		return "unpause"
	case !after.Summary.FinishedAt.Equal(before.Summary.FinishedAt):
		return "reopen"
	case after.Summary.Version != before.Summary.Version:
		return "commit"
	}
	return "-"
}

// stageRun returns a queue in which the events have happened to the run "r".
func stageRun(t *testing.T, events string) *limitsFixture {
	t.Helper()
	s, ctx := newLimitsFixture(t), t.Context()
	store, w := s.engine.Store(), flow.Register(s.engine, "limited step", executeLimitedStep)
	for event := range strings.FieldsSeq(events) {
		var err error
		switch event {
		case "succeed", "fail", "back-off", "panic":
			_, err = w.Start(ctx, "r", event)
			s.drain(t)
		case "enqueue":
			s.enqueue(t, "imports", "acme", "r")
			s.drain(t)
		case "fill-limit":
			s.enqueue(t, "imports", "acme", "holder")
			s.drain(t)
		case "finish":
			err = s.engine.Signal(ctx, "r", "approval", nil, "")
			s.drain(t)
		case "drain":
			s.drain(t)
		case "terminate":
			err = s.engine.Terminate(ctx, "r", "obsolete")
		case "pause":
			_, err = store.Pause(ctx, "r")
		case "wake":
			err = s.engine.Resume(ctx, "r")
		case "claim":
			_, err = store.Claim(ctx, mongostore.ClaimOptions{LeaseFor: time.Hour})
		case "bury":
			err = store.Bury(ctx, admin.PendingEntries(s.inspect(t, "r"))[0], errors.New("crashed"))
		case "unindex":
			s.overwrite(t, "flow_executions", "r", "tickets", bson.M{})
		default:
			err = errors.New("unknown event")
		}
		require.NoError(t, err, event)
	}
	return s
}

func executeLimitedStep(c *flow.Context, outcome string) (any, error) {
	if outcome == "panic" {
		panic("nil map")
	}
	cause := map[string]error{"back-off": errors.New("503"), "fail": mongostore.Permanent(errors.New("declined"))}[outcome]
	opts := flow.StepOptions{Ticket: flow.Ticket{Limit: "imports", Key: "acme"}, Backoff: func(int) time.Duration { return time.Hour }}
	if err := flow.Do(c, "charge", func(context.Context) error { return cause }, opts); err != nil {
		return nil, err
	}
	return flow.WaitForSignal[any](c, "approval", 48*time.Hour)
}

// applyRemedy applies one of remedyColumns. It returns the command's exit code and output, or exitOK and the monitor's notice.
func (s *limitsFixture) applyRemedy(t *testing.T, remedy string) (code int, output string) {
	t.Helper()
	action, isForMonitor := strings.CutPrefix(remedy, "monitor ")
	if !isForMonitor {
		s.now = s.clock.Now // no backoff may end on a slow machine
		r := s.run(t, strings.Fields(remedy+" -flow -yes")...)
		return r.code, r.out + r.err
	}
	pages := monitor.New(s.engine.Store(), monitor.Options{Authorize: monitortest.Administer})
	find := func(page, pattern string) string {
		w := getPage(t, pages, page)
		require.Equal(t, http.StatusOK, w.Code)
		if match := regexp.MustCompile(pattern).FindStringSubmatch(w.Body.String()); match != nil {
			return html.UnescapeString(match[1])
		}
		return ""
	}
	entry := "r"
	address := "/"
	if action == "resume previewed runs" {
		address = "/?page=executions"
		if entry = find("executions&preview=resume", `name="entry" value="([^"]*)"`); entry == "" {
			return exitOK, "the preview has no run"
		}
	}
	form := url.Values{"do": {action}, "entry": {entry}, "confirmed": {"yes"}}
	r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, address, strings.NewReader(form.Encode()))
	w := httptest.NewRecorder()
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	pages.ServeHTTP(w, r)
	require.Contains(t, []int{http.StatusOK, http.StatusSeeOther, http.StatusConflict}, w.Code)
	return exitOK, find("executions&"+strings.TrimPrefix(w.Header().Get("Location"), "?"), `role="status">([^<]*)`)
}
