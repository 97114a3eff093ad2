package monitor_test

import (
	"context"
	"errors"
	"html"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

var signalFieldPattern = regexp.MustCompile(`name="(entry|key|name)" value="([^"]*)"( checked)?`)

// signalForm returns the signal form of a run's page as it is prefilled, with the given payload.
func signalForm(t testing.TB, h http.Handler, id, payload string) url.Values {
	t.Helper()
	form := url.Values{"do": {"signal run"}, "payload": {payload}}
	for _, m := range signalFieldPattern.FindAllStringSubmatch(monitortest.Get(t, h, runURL(id)).Body, -1) {
		if m[1] != "name" || m[3] != "" {
			form.Set(m[1], html.UnescapeString(m[2]))
		}
	}
	return form
}

// pressButton submits a form that the run's page offers, and returns the text of the next page.
func pressButton(t testing.TB, h http.Handler, id, action string) string {
	t.Helper()
	require.Contains(t, monitortest.Get(t, h, runURL(id)).Body, `value="`+action+`"`)
	reply := post(t, h, runURL(id), url.Values{"do": {action}, "entry": {id}})
	require.Equal(t, http.StatusSeeOther, reply.Code, reply.Body)
	return visibleText(t, h, "/"+reply.Header.Get("Location"))
}

func TestResubmittedSignalIsSentOnce(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, waitForGo)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	form := signalForm(t, pages, "r", "1")
	for i, changes := range []url.Values{nil, {"payload": {"2"}}, {"name": {"other"}}} {
		require.Equal(t, "?done=signalled&id=r&page=execution", post(t, pages, runURL("r"), withFields(form, changes)).Header.Get("Location"))
		reloaded := withFields(signalForm(t, pages, "r", "1"), changes)
		require.Contains(t, post(t, pages, runURL("r"), reloaded).Body, "This signal had been sent already.")
		require.Equal(t, i+1, runs.Describe(t, "r").UnreadSignals)
	}
	runs.Drain(t)
	require.Contains(t, visibleText(t, pages, runURL("r")), "Result 1")
	repeated := post(t, pages, runURL("r"), form).Body
	require.Contains(t, repeated, "The run has finished since.")
	require.NotContains(t, repeated, "Send it again")
}

// The signal is stored, but its reply is lost, and the run is deleted before the store can read the outcome.
func TestUnconfirmedSignalIsNotReportedAsAMissingRun(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, waitForGo)
	signalledVersion := runs.Describe(t, "r").Summary.Version + 1
	proxy := mongotest.NewProxy(t, mongotest.ReplicaSet(t).Addr(t))
	proxied := monitortest.OpenRuns(t, mongotest.Connect(t, proxy.URI(), options.Client().SetRetryWrites(false)), runs.Database, nil)
	pages := monitor.New(proxied.Engine.Store(), operateOnly)
	form := signalForm(t, pages, "r", "1")
	deleteRun := sync.OnceValue(func() error { return runs.Engine.Store().Delete(t.Context(), "r", signalledVersion) })
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "update" && m.N == 1 && deleteRun() == nil {
			return mongotest.Cut
		}
		return mongotest.Pass
	})
	requireErrorPage(t, post(t, pages, runURL("r"), form), http.StatusServiceUnavailable, "may or may not have been applied")
	require.NoError(t, deleteRun())
}

func TestRejectedRunActionsChangeNothing(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, waitForGo)
	runs.Start(t, "done", nil, func(*flow.Context, any) (any, error) { return nil, nil })
	require.NoError(t, runs.Engine.Signal(t.Context(), "r", "other", strings.Repeat("x", 1<<20-10), ""))
	runs.Drain(t)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	valid, before := signalForm(t, pages, "r", "1"), runs.Describe(t, "r").Summary.Version
	for _, c := range []struct {
		changes url.Values
		code    int
		text    string
	}{
		{url.Values{"payload": {"{"}}, 400, "Invalid JSON"},
		{url.Values{"payload": {""}}, 400, "Invalid JSON"},
		{url.Values{"payload": {"\"\xff\""}}, 400, "invalid UTF-8"},
		{url.Values{"payload": {strings.Repeat("1", 1<<20+1)}}, 400, "the limit is 1048576"},
		{url.Values{"name": {"other"}, "payload": {`"one signal too many"`}}, 409, "Too many unread signals"},
		{url.Values{"name": {""}}, 400, "name: must not be empty"},
		{url.Values{"key": nil}, 400, "no deduplication key"},
		{url.Values{"entry": {"r", "done"}}, 400, "exactly one run"},
		{url.Values{"entry": {"nobody"}}, 404, "not found"},
		{url.Values{"entry": {"done"}}, 409, "Run has finished"},
		{url.Values{"entry": {"done"}, "do": {"cancel run"}}, 409, "Run has finished"},
		{url.Values{"entry": {"done"}, "do": {"resume run"}}, 409, "only a FAILED run can be resumed"},
	} {
		form := maps.Clone(valid)
		maps.Copy(form, c.changes)
		requireErrorPage(t, post(t, pages, runURL("r"), form), c.code, c.text)
	}
	for _, action := range []string{"signal run", "cancel run", "resume run"} {
		valid.Set("do", action)
		requireErrorPage(t, post(t, monitor.New(runs.Engine.Store(), viewOnly), "/", valid), http.StatusForbidden, "Not allowed")
		requireErrorPage(t, postFromSite(t, pages, "/", valid, "cross-site"), http.StatusForbidden, "another site")
		requireErrorPage(t, post(t, monitor.New(runs.Store, operateOnly), "/", valid), http.StatusNotFound, "No runs")
	}
	require.Equal(t, before, runs.Describe(t, "r").Summary.Version)
	require.NotContains(t, monitortest.Get(t, pages, runURL("done")).Body, `method="post"`)
}

func TestCancelRun(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, waitForGo)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	require.Regexp(t, "The run was asked to cancel.*Ready to run.*has been asked to cancel", pressButton(t, pages, "r", "cancel run"))
	require.Contains(t, submit(t, pages, runURL("r"), url.Values{"do": {"cancel run"}, "entry": {"r"}}), "Nothing was changed.")
	runs.Drain(t)
	require.Regexp(t, "CANCELLED.*signal go cancelled", visibleText(t, pages, runURL("r")))
}

func TestResumeRun(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	for id, c := range map[string]struct {
		err           error
		before, after string
	}{
		"retrying": {errors.New("declined"), "Retrying step charge: 1 attempt", "step charge done, 2 attempts"},
		"failed":   {mongostore.Permanent(errors.New("declined")), `Failed flow: step "charge" failed: declined`, "step charge resume 1 done"},
		"blocked":  {nil, "panic: a bug The run continues after a deploy fixes the cause. 1 attempt", "step charge done"},
	} {
		isFixed := false
		runs.Start(t, id, nil, func(ctx *flow.Context, _ any) (any, error) {
			if !isFixed && c.err == nil {
				panic("a bug")
			}
			return nil, flow.Do(ctx, "charge", func(context.Context) error { return map[bool]error{false: c.err}[isFixed] })
		})
		require.Contains(t, visibleText(t, pages, runURL(id)), c.before)
		isFixed = true
		require.Contains(t, pressButton(t, pages, id, map[bool]string{true: "resume run", false: "retry run"}[id == "failed"]), "is due again")
		runs.Drain(t)
		require.Regexp(t, "DONE.*"+c.after, visibleText(t, pages, runURL(id)))
	}
}

func TestResumeFromAStalePageClaimsNoWork(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, waitForGo)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	reply := post(t, pages, runURL("r"), url.Values{"do": {"resume run"}, "entry": {"r"}})
	require.Regexp(t, "Nothing was changed. The run has no failed or dead-lettered work.*WAITING", visibleText(t, pages, "/"+reply.Header.Get("Location")))
}

func TestRunIsResumableAfterItsEntryIsDeadLettered(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	store := runs.Engine.Store()
	pages := monitor.New(store, operateOnly)
	for id, makeDue := range map[string]func(){
		"timer": func() { runs.Clock.Advance(time.Hour) },
		"event": func() { require.NoError(t, runs.Engine.Signal(t.Context(), "event", "go", nil, "")) },
	} {
		runs.Start(t, id, nil, func(c *flow.Context, _ any) (any, error) {
			_, _ = flow.WaitForSignal[any](c, "go", time.Hour)
			return nil, nil
		})
		makeDue()
		leases, err := store.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		require.Len(t, leases, 1)
		require.NoError(t, store.Retry(t.Context(), leases[0], time.Minute, errors.New("disk full")))
		require.Regexp(t, "cannot continue the run.*disk full", visibleText(t, pages, runURL(id)))
		form := formOfButton(t, monitortest.Get(t, pages, runURL(id)).Body, "Move to dead letters")
		require.Regexp(t, "Dead-lettered.*given up by an operator: disk full", submit(t, pages, runURL(id), form))
		pressButton(t, pages, id, "resume run")
		runs.Drain(t)
		require.Equal(t, "DONE", runs.Describe(t, id).Summary.Status, id)
	}
}

// The button is not offered for a paused run, but the run may have been paused since the page was loaded.
func TestRetryingAPausedRunDoesNotMakeItDue(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) {
		return nil, runs.Step(c, "charge", 0, nil, errors.New("declined"))
	})
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	form := formOfButton(t, monitortest.Get(t, pages, runURL("r")).Body, "Retry now")
	_, err := runs.Engine.Store().Pause(t.Context(), "r")
	require.NoError(t, err)
	require.Contains(t, submit(t, pages, runURL("r"), form), "The run is paused. It retries its failed work when the pause ends.")
}
