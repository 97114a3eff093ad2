package monitor_test

import (
	"context"
	"html"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

var (
	submittedPattern    = regexp.MustCompile(`name="(do|entry|call|token|confirmed|except)" value="([^"]*)"( checked)?`)
	repairButtonPattern = regexp.MustCompile(`name="call" value="([^"]*)">(\w+)`)
)

func newRepairMonitor(t *testing.T) (*monitortest.Runs, http.Handler) {
	t.Helper()
	runs := monitortest.NewRuns(t, nil)
	return runs, monitor.New(runs.Engine.Store(), allActions)
}

// offeredRepairs returns the calls on a run's page that have the button "Rewind" or "Resolve".
func offeredRepairs(t *testing.T, pages http.Handler, id string) map[string][]string {
	t.Helper()
	page, calls := monitortest.Get(t, pages, runURL(id)), map[string][]string{}
	require.Equal(t, http.StatusOK, page.Code, page.Body)
	for _, m := range repairButtonPattern.FindAllStringSubmatch(page.Body, -1) {
		calls[m[2]] = append(calls[m[2]], html.UnescapeString(m[1]))
	}
	return calls
}

// previewRepair returns a confirmation page, and the fields that its confirm button submits.
func previewRepair(t *testing.T, pages http.Handler, action, id, call string, except ...string) (monitortest.Response, url.Values) {
	t.Helper()
	page, form := post(t, pages, runURL(id), url.Values{"do": {action}, "entry": {id}, "call": {call}, "except": except}), url.Values{}
	monitortest.RequireCompletePage(t, page, call)
	for _, m := range submittedPattern.FindAllStringSubmatch(page.Body, -1) {
		if m[1] != "except" || m[3] != "" {
			form.Add(m[1], html.UnescapeString(m[2]))
		}
	}
	return page, form
}

func withFields(form, changes url.Values) url.Values {
	form = maps.Clone(form)
	maps.Copy(form, changes)
	return form
}

// confirmRepair submits a form twice, as a double click does.
func confirmRepair(t *testing.T, pages http.Handler, form url.Values) {
	t.Helper()
	for range 2 {
		reply := post(t, pages, runURL(form.Get("entry")), form)
		require.Equal(t, http.StatusSeeOther, reply.Code, reply.Body)
		require.Regexp(t, "is still paused.*press Resume", visibleText(t, pages, "/"+reply.Header.Get("Location")))
	}
}

func TestRewindAppliesOnlyThePreviewedExceptions(t *testing.T) {
	t.Parallel()
	runs, pages := newRepairMonitor(t)
	calls := runs.FillWrongTax(t, "mail")
	requireTexts(t, pages, "sub/7", "Pause the run to rewind it.")
	require.Empty(t, offeredRepairs(t, pages, "sub/7"))
	page, _ := previewRepair(t, pages, "rewind run", "sub/7", "step tax")
	requireErrorPage(t, page, http.StatusConflict, "is not paused")
	pressButton(t, pages, "sub/7", "pause")
	require.Equal(t, map[string][]string{"Rewind": {"step plan", "step tax", "step mail", "step charge"}}, offeredRepairs(t, pages, "sub/7"))

	page, plain := previewRepair(t, pages, "rewind run", "sub/7", "step tax")
	require.Regexp(t, "(?s)Steps that run again.*step tax.*step mail.*step charge.*IgnoreCancel.*new idempotency key", page.Body)
	require.Equal(t, 2, strings.Count(page.Body, `type="checkbox"`))
	_, excepting := previewRepair(t, pages, "rewind run", "sub/7", "step tax", "step mail")
	for _, form := range []url.Values{
		withFields(plain, url.Values{"except": {"step mail"}}), withFields(excepting, url.Values{"except": nil}),
	} {
		requireErrorPage(t, post(t, pages, runURL("sub/7"), form), http.StatusConflict, "The preview below is new")
	}
	require.Equal(t, "FAILED", runs.Describe(t, "sub/7").Summary.Status)

	confirmRepair(t, pages, excepting)
	require.Equal(t, []string{"step tax"}, offeredRepairs(t, pages, "sub/7")["Resolve"])
	pressButton(t, pages, "sub/7", "resume")
	runs.Drain(t)
	require.Equal(t, map[string]int{"plan": 1, "tax": 2, "mail": 1, "charge": 2}, calls)
	text := requireTexts(t, pages, "sub/7", "Result 190", "was rewound to step tax 2 s ago", "except step mail",
		"Gap of 10 min 1 s. The run was rewound here. step tax")
	require.Equal(t, 1, strings.Count(text, "rewound here"))
	require.NotContains(t, text, "crashed")
	pressButton(t, pages, "sub/7", "pause")
	requireErrorPage(t, post(t, pages, runURL("sub/7"), excepting), http.StatusConflict, "since the preview")
	require.Contains(t, pressButton(t, pages, "sub/7", "resume"), "Result 190")
}

func TestRefusedRewindOffersExceptions(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, pages := newRepairMonitor(t)
	book := registerBooking(runs)
	child := flow.Register(runs.Engine, "child", func(c *flow.Context, _ any) (any, error) { return nil, runs.Step(c, "a", 0, nil, nil) })
	runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) {
		_, _ = flow.RunChild(c, child, "kid", nil)
		_, _ = book.Do(c, "car", "car")
		return waitForGo(c, nil)
	})
	runs.Pause(t, "r")
	runs.Pause(t, "kid")
	require.Empty(t, offeredRepairs(t, pages, "kid"))
	requireTexts(t, pages, "kid", "rewind its parent r")
	pressButton(t, pages, "kid", "resume")
	require.Equal(t, map[string][]string{"Rewind": {"start kid", "step car"}}, offeredRepairs(t, pages, "r"))
	page, form := previewRepair(t, pages, "rewind run", "r", "start kid")
	requireErrorPage(t, page, http.StatusConflict, "keep it as an exception")
	require.Regexp(t, `(?s)type="checkbox" name="except" value="step car".*Preview again`, page.Body)
	require.NotContains(t, form, "confirmed")
	_, form = previewRepair(t, pages, "rewind run", "r", "start kid", "step car")
	confirmRepair(t, pages, form)
}

func TestResolveTakesAResultOrAnError(t *testing.T) {
	t.Parallel()
	runs, pages := newRepairMonitor(t)
	for field, want := range map[string]string{"result": `Result "bank"`, "failure": "resolved failed", "code": `[flow code "\"bank\""]`} {
		runs.FillDispute(t, field, "refund")
		pressButton(t, pages, field, "pause")
		page, form := previewRepair(t, pages, "resolve step", field, "step refund")
		require.Contains(t, html.UnescapeString(page.Body), runquery.UncheckedJSONWarning)
		for text, changes := range map[string]url.Values{
			"Invalid JSON": {"result": {"bank"}}, ">&lt;typed</textarea>": {"result": {"<typed"}},
			"together with a result": {"result": {"1"}, "failure": {"no"}}, "must name a step": {"call": {"step other"}, "result": {"1"}},
			"from the preview": {"token": nil}, "of one run": {"entry": {field, field}},
			"Enter a result or an error": nil, "enter null": {"result": {" \r\n"}, "failure": {" "}, "code": {"\u200b"}},
		} {
			requireErrorPage(t, post(t, pages, runURL(field), withFields(form, changes)), http.StatusBadRequest, text)
		}
		require.Empty(t, runs.Describe(t, field).Checkpoints)
		confirmRepair(t, pages, withFields(form, url.Values{field: {`"bank"`}}))
		another := withFields(form, url.Values{"result": {"null"}})
		requireErrorPage(t, post(t, pages, runURL(field), another), http.StatusConflict, "already has an outcome")
		require.Empty(t, offeredRepairs(t, pages, field)["Resolve"])
		require.NotContains(t, requireTexts(t, pages, field, "Ready to run"), "next attempt")
		pressButton(t, pages, field, "resume")
		runs.Drain(t)
		requireTexts(t, pages, field, "step refund resolved", `"bank"`, want)
	}
}

func TestResolveWithNullGivesTheZeroValueUnderACustomCodec(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, maskingCodec{})
	pages := monitor.New(runs.Engine.Store(), allActions)
	runs.FillDispute(t, "r", "refund")
	runs.Pause(t, "r")
	_, form := previewRepair(t, pages, "resolve step", "r", "step refund")
	confirmRepair(t, pages, withFields(form, url.Values{"result": {"null"}}))
	pressButton(t, pages, "r", "resume")
	runs.Drain(t)
	require.Equal(t, "DONE", runs.Describe(t, "r").Summary.Status)
}

func TestResolveOffersTheNextUndo(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, pages := newRepairMonitor(t)
	book := registerBooking(runs)
	runs.Start(t, "trip", nil, func(c *flow.Context, _ any) (any, error) {
		_, _ = book.Do(c, "first", "hotel")
		_, _ = book.Do(c, "second", "hotel")
		return book.Do(c, "boat", "boat")
	})
	runs.Pause(t, "trip")
	for _, undo := range []string{"undo second", "undo first"} { // the latter has never been attempted, so it has no state
		require.Equal(t, []string{undo}, offeredRepairs(t, pages, "trip")["Resolve"])
		page, form := previewRepair(t, pages, "resolve step", "trip", undo)
		require.NotContains(t, page.Body, "<textarea")
		confirmRepair(t, pages, form)
	}
	pressButton(t, pages, "trip", "resume")
	runs.Drain(t)
	requireTexts(t, pages, "trip", "FAILED", "2 undone: first, second", "undo first resolved")
}

func TestResolveOffersAnActionWithoutState(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, pages := newRepairMonitor(t)
	var interruptErr error
	book := flow.RegisterAction(runs.Engine, "book", func(ctx context.Context, _ int) (int, error) {
		_, interruptErr = runs.Engine.Store().Interrupt(ctx, "r") // as after a crash, the engine stores nothing more
		return 0, context.DeadlineExceeded
	}, func(context.Context, int, int) error { return nil })
	_, err := flow.Register(runs.Engine, "trip", func(c *flow.Context, in int) (int, error) {
		return book.Do(c, "car", in)
	}).Start(t.Context(), "r", 1)
	require.NoError(t, err)
	_, _ = runs.Engine.Drain(t.Context()) // may report the lost lease
	require.NoError(t, interruptErr)
	runs.Pause(t, "r")
	require.Equal(t, []string{"step car"}, offeredRepairs(t, pages, "r")["Resolve"])
	require.Empty(t, runs.Describe(t, "r").Pending)
	page, _ := previewRepair(t, pages, "resolve step", "r", "step car")
	requireErrorPage(t, page, http.StatusConflict, "may still be executing")
	runs.Clock.Advance(time.Hour)
	_, form := previewRepair(t, pages, "resolve step", "r", "step car")
	confirmRepair(t, pages, withFields(form, url.Values{"result": {"7"}}))
	pressButton(t, pages, "r", "resume")
	runs.Drain(t)
	requireTexts(t, pages, "r", "Result 7")
}

func TestRepairsNeedTheTopLevel(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, pages := newRepairMonitor(t)
	runs.FillWrongTax(t, "mail")
	runs.FillDispute(t, "sub/8", "tax")
	for id, action := range map[string]string{"sub/7": "rewind run", "sub/8": "resolve step"} {
		runs.Pause(t, id)
		before := runs.Describe(t, id).Summary.Version
		_, form := previewRepair(t, pages, action, id, "step tax")
		for _, opts := range belowAdminister {
			other := monitor.New(runs.Engine.Store(), opts)
			require.Empty(t, offeredRepairs(t, other, id))
			requireErrorPage(t, post(t, other, runURL(id), form), http.StatusForbidden, needsAdminister)
			page, _ := previewRepair(t, other, action, id, "step tax")
			requireErrorPage(t, page, http.StatusForbidden, needsAdminister)
		}
		requireErrorPage(t, postFromSite(t, pages, runURL(id), form, "cross-site"), http.StatusForbidden, "Request rejected")
		require.Equal(t, before, runs.Describe(t, id).Summary.Version)
	}
}

func TestScheduleOffersNoRewind(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, pages := newRepairMonitor(t)
	hourly := func(last time.Time) time.Time { return last.Add(time.Hour) }
	flow.Register(runs.Engine, "report", waitForGo).Schedule("s", hourly, func(time.Time) any { return nil })
	runs.Drain(t)
	for range 2 {
		require.NotRegexp(t, `value="rewind run"`, monitortest.Get(t, pages, runURL("schedule s")).Body)
		runs.Pause(t, "schedule s")
	}
}

func TestInterruptedRepairDoesNotClaimThatNothingChanged(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, pages := newRepairMonitor(t)
	runs.FillWrongTax(t, "mail")
	runs.Pause(t, "sub/7")
	_, form := previewRepair(t, pages, "rewind run", "sub/7", "step tax")
	client, err := mongo.Connect(options.Client().ApplyURI(mongotest.ReplicaSet(t).URI()))
	require.NoError(t, err)
	require.NoError(t, client.Disconnect(t.Context()))
	disconnected := monitor.New(monitortest.OpenRuns(t, client, runs.Database, nil).Engine.Store(), allActions)
	reply := post(t, disconnected, runURL("sub/7"), form)
	require.GreaterOrEqual(t, reply.Code, http.StatusInternalServerError)
	require.Contains(t, reply.Body, "may have been applied")
	require.NotContains(t, reply.Body, "Nothing was changed")
}

func TestTimelineLabelsOnlyStoredRecoveries(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, pages := newRepairMonitor(t)
	book := registerBooking(runs)
	trip := flow.Register(runs.Engine, "trip", func(c *flow.Context, id string) (int, error) {
		if id != "action car" { // otherwise the mark is on the action's record, which has no row
			_ = runs.Step(c, "plan", time.Second, nil, nil)
		}
		return book.Do(c, "car", "car")
	})
	for id, crashes := range map[string]int{"step plan": 1, "action car": 1, "late": 0} {
		_, err := trip.Start(t.Context(), id, id)
		require.NoError(t, err)
		if crashes > 0 {
			_, err = runs.Engine.Store().Claim(t.Context(), mongostore.ClaimOptions{})
			require.NoError(t, err)
		}
		runs.Clock.Advance(2 * time.Minute)
		runs.Drain(t)
		text := requireTexts(t, pages, id, "DONE")
		require.Equal(t, crashes, strings.Count(text, "crashed"), text)
		require.Len(t, regexp.MustCompile(`Gap of 2 min\. An engine crashed[^.]*\. `+id).FindAllString(text, -1), crashes, text)
		require.NotContains(t, text, "earlier steps")
	}
}

func TestRunPageMentionsEarlierSteps(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, pages := newRepairMonitor(t)
	runs.Start(t, "r", nil, func(c *flow.Context, in any) (any, error) {
		if in == nil {
			return nil, flow.ContinueAsNew(1)
		}
		return waitForGo(c, nil)
	})
	requireTexts(t, pages, "r", "had earlier steps, which are not kept: it has continued as new or been rerun once.")
}

// A proxy's timeout or a closed tab ends the request's context.
func TestRepairOutlivesItsRequest(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs, pages := newRepairMonitor(t)
	runs.FillWrongTax(t, "mail")
	runs.Pause(t, "sub/7")
	_, form := previewRepair(t, pages, "rewind run", "sub/7", "step tax")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	r := httptest.NewRequestWithContext(ctx, http.MethodPost, runURL("sub/7"), strings.NewReader(form.Encode()))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	require.Contains(t, monitortest.Do(t, pages, r).Header.Get("Location"), "done=rewound")
}
