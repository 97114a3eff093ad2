package monitor_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

const cancelPreviewURL, resumePreviewURL = runListURL + "&preview=cancel", runListURL + "&preview=resume"

func previewForm(t testing.TB, h http.Handler, address, button string) url.Values {
	t.Helper()
	form := formOfButton(t, strings.ReplaceAll(monitortest.Get(t, h, address).Body, "<button>", `<button class="danger">`), button)
	form.Del("")
	return form
}

// submitPreview returns the report of a bulk action.
func submitPreview(t testing.TB, h http.Handler, address string, form url.Values) string {
	t.Helper()
	reply := post(t, h, address, form)
	require.Equal(t, http.StatusOK, reply.Code, reply.Body)
	return reply.Body
}

func confirmPreview(t testing.TB, h http.Handler, address, button string) string {
	t.Helper()
	return submitPreview(t, h, address, previewForm(t, h, address, button))
}

func TestBulkCancelActsOnlyOnThePreviewedRuns(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, maskingCodec{})
	w := flow.Register(runs.Engine, "w", func(c *flow.Context, _ string) (any, error) {
		if again, err := flow.WaitForSignal[string](c, "go", 0); err != nil || again == "no" {
			return nil, err
		}
		return nil, flow.ContinueAsNew("")
	})
	start := func(ids ...string) {
		for _, id := range ids {
			_, err := w.Start(t.Context(), id, `,"cancel":true,`, flow.StartOptions{Rerun: true})
			require.NoError(t, err)
		}
		runs.Drain(t)
	}
	start("waits", "continues", "finishes", "deleted", "rerun", "asked")
	runs.Clock.Advance(time.Second)
	start("rerun at once")
	runs.Start(t, "other", nil, waitForGo)
	pages, address := monitor.New(runs.Engine.Store(), allActions), cancelPreviewURL+"&workflow=w"
	require.Regexp(t, `Cancel 7 runs\?.*the workflow is “w”.*By workflow w 7`, visibleText(t, pages, address))
	form := previewForm(t, pages, address, "Cancel 7 runs")

	for id, again := range map[string]string{"continues": "yes", "finishes": "no", "deleted": "no", "rerun": "no", "rerun at once": "no"} {
		require.NoError(t, runs.Engine.Signal(t.Context(), id, "go", again, ""))
	}
	runs.Drain(t)
	require.NoError(t, runs.Engine.Delete(t.Context(), "deleted"))
	start("rerun", "rerun at once", "new")
	require.NoError(t, runs.Engine.Cancel(t.Context(), "asked"))
	require.Regexp(t, "(?s)2 runs were asked to cancel.*1 run had already been asked.*1 run had already finished.*3 runs had been deleted",
		submitPreview(t, pages, address, form))
	require.Contains(t, submitPreview(t, pages, address, form), "<h1>Nothing was changed")
	require.Regexp(t, `Cancel 3 runs\?.*Left out: 3 that have already been asked`, visibleText(t, pages, address))
	runs.Drain(t)
	for status, ids := range map[string][]string{"CANCELLED": {"waits", "continues"}, "WAITING": {"rerun", "rerun at once", "new", "other"}} {
		for _, id := range ids {
			require.Equal(t, status, runs.Describe(t, id).Summary.Status, id)
		}
	}
}

func TestBulkCancelOfChildrenAndSchedules(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	child := flow.Register(runs.Engine, "child", waitForGo)
	child.Schedule("nightly", func(last time.Time) time.Time { return last.Add(time.Hour) }, func(time.Time) any { return nil })
	runs.Start(t, "parent", nil, func(c *flow.Context, _ any) (any, error) {
		_, _ = flow.StartChild(c, child, "attached", nil)
		return flow.RunChild(c, child, "detached", nil)
	})
	pages := monitor.New(runs.Engine.Store(), allActions)
	for _, query := range []string{"&prefix=schedule", "&workflow=schedule+nightly", "&status=DONE"} {
		require.Contains(t, visibleText(t, pages, cancelPreviewURL+query), "No runs to cancel")
	}
	require.Regexp(t, `Cancel 1 run\?.*every workflow.*are not counted`, visibleText(t, pages, cancelPreviewURL))
	address := addressOfLink(t, monitortest.Get(t, pages, cancelPreviewURL).Body, "Include children")
	require.Contains(t, visibleText(t, pages, address), "includes 2 matching children")
	form := previewForm(t, pages, address, "Cancel 3 runs")
	for _, unfiltered := range []string{address, cancelPreviewURL, cancelPreviewURL + "&prefix=&label="} {
		requireErrorPage(t, post(t, pages, unfiltered, form), http.StatusBadRequest, "type “cancel all”")
	}
	form.Set("phrase", "Cancel all ")
	require.Regexp(t, "(?s)2 runs were asked to cancel.*1 child was asked to cancel with its parent.*only after it is resumed, fixed",
		submitPreview(t, pages, address, form))
	runs.Drain(t)
	for _, id := range []string{"parent", "attached", "detached"} {
		require.Equal(t, "CANCELLED", runs.Describe(t, id).Summary.Status, id)
	}
	require.Equal(t, "WAITING", runs.Describe(t, "schedule nightly").Summary.Status)
}

func TestBulkResume(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	down := errors.New("down")
	causes := map[string]error{"retrying": down, "failed": mongostore.Permanent(down), "rerun": mongostore.Permanent(down)}
	causes["child"] = mongostore.Permanent(down)
	w := flow.Register(runs.Engine, "w", func(c *flow.Context, id string) (any, error) {
		return nil, runs.Step(c, "call", 0, nil, causes[id])
	})
	start := func(ids ...string) {
		for _, id := range ids {
			_, err := w.Start(t.Context(), id, id, flow.StartOptions{Rerun: true})
			require.NoError(t, err)
		}
		runs.Drain(t)
	}
	start("retrying", "failed", "rerun", "done")
	runs.Start(t, "parent", nil, func(c *flow.Context, _ any) (any, error) { return flow.RunChild(c, w, "child", "child") })
	runs.Start(t, "terminated", nil, waitForGo)
	require.NoError(t, runs.Engine.Terminate(t.Context(), "terminated", "by hand"))
	runs.Start(t, "waiting", nil, waitForGo)
	pages := monitor.New(runs.Engine.Store(), allActions)
	address := addressOfLink(t, monitortest.Get(t, pages, resumePreviewURL).Body, "Include children")
	form := previewForm(t, pages, address, "Resume 6 runs")
	start("rerun")
	clear(causes)
	require.Regexp(t, "(?s)3 runs were resumed.*1 run could not be resumed.*1 run had been deleted.*1 child was continuing.*terminated",
		submitPreview(t, pages, address, form))
	runs.Drain(t)
	for id, status := range map[string]string{"retrying": "DONE", "failed": "DONE", "parent": "DONE", "rerun": "FAILED"} {
		require.Equal(t, status, runs.Describe(t, id).Summary.Status, id)
	}
}

func TestBulkCancelStaysInItsQueue(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	client, database := mongotest.ReplicaSet(t).Database(t)
	runs := monitortest.OpenRuns(t, client, database, nil)
	other := *runs
	var err error
	other.Engine, err = flow.New(runs.Store, flow.Options{Queue: "other"})
	require.NoError(t, err)
	runs.Start(t, "r", nil, waitForGo)
	other.Start(t, "r", nil, waitForGo)
	pages := monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Administer, Engines: []*flow.Engine{other.Engine}})
	address := addressOfLink(t, monitortest.Get(t, pages, runListURL+"&queue=other&prefix=r").Body, "Cancel matching runs…")
	require.Contains(t, addressOfLink(t, confirmPreview(t, pages, address, "Cancel 1 run"), "Back to the list"), "queue=other")
	require.Equal(t, "RUNNING", other.Describe(t, "r").Summary.Status)
	require.Equal(t, "WAITING", runs.Describe(t, "r").Summary.Status)
}

func TestRejectedBulkActionsChangeNothing(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) {
		return nil, runs.Step(c, "call", 0, nil, errors.New("down"))
	})
	pages, before := monitor.New(runs.Engine.Store(), allActions), runs.Describe(t, "r").Summary.Version
	for address, button := range map[string]string{cancelPreviewURL + "&prefix=r": "Cancel 1 run", resumePreviewURL: "Resume 1 run"} {
		form := previewForm(t, pages, address, button)
		for _, opts := range belowAdminister {
			restricted := monitor.New(runs.Engine.Store(), opts)
			requireErrorPage(t, post(t, restricted, address, form), http.StatusForbidden, needsAdminister)
			requireErrorPage(t, monitortest.Get(t, restricted, address), http.StatusForbidden, needsAdminister)
			require.NotContains(t, visibleText(t, restricted, runListURL), "matching runs")
		}
		requireErrorPage(t, postFromSite(t, pages, address, form, "cross-site"), http.StatusForbidden, "another site")
		requireErrorPage(t, post(t, monitor.New(runs.Store, allActions), address, form), http.StatusBadRequest, "“preview” does not apply")
		requireErrorPage(t, post(t, monitor.New(runs.Store, allActions), runListURL, form), http.StatusNotFound, "No runs")
		valid := form.Get("entry")
		for _, form["entry"] = range [][]string{nil, {valid, "r"}, {valid, valid}} {
			requireErrorPage(t, post(t, pages, address, form), http.StatusBadRequest, "entry")
		}
	}
	requireErrorPage(t, monitortest.Get(t, pages, runListURL+"&preview=delete"), http.StatusBadRequest, "preview")
	require.Equal(t, before, runs.Describe(t, "r").Summary.Version)
}

func TestBulkCancelOfRunsBehindALimit(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	n := 500
	runs := monitortest.NewLimitedRuns(t, monitortest.ServiceLimits())
	w := flow.Register(runs.Engine, "import", waitForGo)
	for i := range n {
		opts := flow.StartOptions{Ticket: flow.Ticket{Limit: "imports", Key: "acme"}, Labels: map[string]string{"tenant": "acme"}}
		_, err := w.Start(t.Context(), fmt.Sprint("import-", i), nil, opts)
		require.NoError(t, err)
	}
	runs.Drain(t)
	pages, began := monitor.New(runs.Engine.Store(), allActions), time.Now()
	report := confirmPreview(t, pages, cancelPreviewURL+"&label=tenant%3Dacme", fmt.Sprintf("Cancel %d runs", n))
	t.Logf("cancelled %d runs in %v", n, time.Since(began))
	require.Contains(t, report, fmt.Sprintf("%d runs were asked to cancel", n))
	runs.Drain(t)
	require.Contains(t, visibleText(t, pages, runListURL+"&status=WAITING,RUNNING"), "No run matches")
}

func TestBulkRoundsFitTheFormAndMakeProgress(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "submits a form of several MiB")
	runs := monitortest.NewRuns(t, nil)
	id := strings.Repeat("%", 1024-5)
	runs.Start(t, id, nil, waitForGo)
	copyRunDocument(t, runs, id, 2009)
	pages, address := monitor.New(runs.Engine.Store(), allActions), cancelPreviewURL+"&status=WAITING"
	form := previewForm(t, pages, address, "Cancel 2,000 runs")
	report := submitPreview(t, pages, address, form)
	require.Contains(t, report, "2,000 runs were asked to cancel")
	report = confirmPreview(t, pages, addressOfLink(t, report, "Preview the next round"), "Cancel 10 runs")
	require.NotContains(t, report, "More runs may match")
}

func TestBulkCancelReportsErrorsMidway(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const total = 40
	client, database := mongotest.ReplicaSet(t).Database(t)
	runs := monitortest.OpenRuns(t, client, database, nil)
	runs.Start(t, "r", nil, waitForGo)
	copyRunDocument(t, runs, "r", total-1)
	setValidator := func(v bson.M) {
		command := bson.D{{Key: "collMod", Value: "flow_executions"}, {Key: "validator", Value: v}}
		require.NoError(t, client.Database(database).RunCommand(t.Context(), command).Err())
	}
	setValidator(bson.M{"_id": bson.M{"$lt": "r00009"}}) // the server rejects all writes but the first ten
	pages, address := monitor.New(runs.Engine.Store(), allActions), cancelPreviewURL+"&prefix=r"
	reply := post(t, pages, address, previewForm(t, pages, address, "Cancel 40 runs"))
	require.GreaterOrEqual(t, reply.Code, 500)
	coll := runs.Client.Database(runs.Database).Collection("flow_executions")
	changed, err := coll.CountDocuments(t.Context(), bson.M{"status": "RUNNING"})
	require.NoError(t, err)
	require.Regexp(t, fmt.Sprintf("(?s)incomplete.*>%d runs were asked to cancel.*runs had an error.*stopped early", changed), reply.Body)
	setValidator(bson.M{})
	confirmPreview(t, pages, addressOfLink(t, reply.Body, "preview the remaining runs"), fmt.Sprintf("Cancel %d runs", total-changed))
}
