package monitor_test

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func runURL(id string) string { return "/?page=execution&id=" + url.QueryEscape(id) }

var invisiblePattern = regexp.MustCompile(`(?s)<svg.*?</svg>|<[^>]*>`)

// visibleText returns the text of a page outside its images, with single spaces.
func visibleText(t testing.TB, h http.Handler, address string) string {
	t.Helper()
	page := monitortest.Get(t, h, address)
	monitortest.RequireCompletePage(t, page, address)
	require.Equal(t, http.StatusOK, page.Code, page.Body)
	text := invisiblePattern.ReplaceAllString(strings.NewReplacer("<pre", " <pre", "<p", " <p").Replace(page.Body), "")
	return strings.Join(strings.Fields(html.UnescapeString(text)), " ")
}

// withoutKeys removes the idempotency keys of a chart, which differ between test runs, and the times that precede them.
func withoutKeys(text string) string {
	return regexp.MustCompile(` idempotency key \w{32}|,? (began|ended) [-\d]* ?\d\d:\d\d:\d\d( UTC)?`).ReplaceAllString(text, "")
}

func waitForGo(c *flow.Context, _ any) (any, error) { return flow.WaitForSignal[any](c, "go", 0) }

func TestRunPage(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.FillOrder(t)
	require.NoError(t, runs.Engine.Signal(t.Context(), "order-1042", "note", "fragile", ""))
	runs.Drain(t) // the first signal of a name wakes the run
	pages := monitor.New(runs.Engine.Store(), viewOnly)
	text := withoutKeys(visibleText(t, pages, runURL("order-1042")))
	for _, want := range []string{
		"step send receipt: 3 attempts, first tried 11 min ago. The next attempt is in 4 min. POST https://mail.example",
		"signal shipped: began 11 min ago, times out in 2 days 23 h.",
		`step validate done 5 ms child fraud-1042 done 640 ms value "low risk" step apply coupon failed 180 ms coupon "SPRING" has expired signal amended timed out 48 h step charge`,
		"step send receipt retrying, 3 attempts 11 min", `Unread signals: 1 notepayload "fragile"`, `Input { "cents": 2240,`, `"input": { "cents": 2240,`,
	} {
		require.Contains(t, text, want)
	}
	require.Contains(t, visibleText(t, pages, runURL("fraud-1042")), `Result "low risk"`)
	require.Contains(t, monitortest.Get(t, pages, runURL("fraud-1042")).Body, `child of <a class="id" href="?id=order-1042&amp;page=execution">`)
	body := monitortest.Get(t, pages, runURL("order-1042")).Body
	require.Contains(t, body, `child</span> <a class="id" href="?id=fraud-1042&amp;page=execution">`)
	require.NotContains(t, body, `method="post"`)
}

func TestRunPageShowsRejectedSignalsAndResumedChildren(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	child := flow.Register(runs.Engine, "child", func(c *flow.Context, _ any) (any, error) {
		return nil, runs.Step(c, "pay", 0, nil, mongostore.Permanent(errors.New("declined")))
	})
	runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) {
		_, _ = flow.WaitForSignal[int](c, "<stars>", 0)
		return flow.RunChild(c, child, "c", nil)
	})
	for _, stars := range []any{"4", 4} {
		require.NoError(t, runs.Engine.Signal(t.Context(), "r", "<stars>", stars, ""))
	}
	runs.Drain(t)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	requireText(t, pages, runURL("r"), "<stars> still unread cannot be decoded into int")
	require.NoError(t, runs.Engine.DiscardSignals(t.Context(), "r", "<stars>"))
	runs.Drain(t)
	require.NoError(t, runs.Engine.Resume(t.Context(), "r"))
	runs.Drain(t)

	requireText(t, pages, runURL("r"), "<stars> was discarded; cannot be decoded into int", "child c resume 1 failed",
		"Retries the failed steps and children")
}

func TestRunPagesKeepTextAsText(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	ids := runs.FillOddNames(t)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	for _, id := range ids {
		for _, address := range []string{runURL(id), runURL(id + "-child")} {
			page := monitortest.Get(t, pages, address)
			require.Contains(t, page.Body, "<h2>Steps</h2>", address)
			require.NotRegexp(t, `<script|<img|<!--|</style`, page.Body, address)
		}
		require.Equal(t, http.StatusSeeOther, post(t, pages, runURL(id), signalForm(t, pages, id, "1")).Code, id)
	}
	runs.Drain(t)
	for _, id := range ids {
		require.Equal(t, "DONE", runs.Describe(t, id).Summary.Status, id)
	}
}

func TestRunValuesPassThroughThePayloadOption(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	secret := map[string]string{"card": "4242-4242"}
	runs.Start(t, "r", secret, func(c *flow.Context, _ any) (any, error) {
		_, _ = waitForGo(c, nil)
		return secret, runs.Step(c, "charge", 0, secret, nil)
	})
	for range 2 { // the second stays unread
		require.NoError(t, runs.Engine.Signal(t.Context(), "r", "go", secret, ""))
	}
	runs.Drain(t)
	pages := monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.View, Payload: func(p monitor.Payload) string {
		return strings.ReplaceAll(string(p.Data), `"card":"4242-4242"`, fmt.Sprintf("[%s of %s %s]", p.Kind, p.Type, p.ID))
	}})
	text := visibleText(t, pages, runURL("r"))
	for marker, count := range map[string]int{"[input of r r]": 1, "[step of r r]": 4, "[state of r r]": 3, "4242-4242": 0} {
		require.Equal(t, count, strings.Count(text, marker), marker)
	}
	require.NotContains(t, monitortest.Get(t, pages, "/?text=state&id=r").Body, "4242-4242")
}

// maskingCodec stands in for an encrypting codec.
type maskingCodec struct{}

func (maskingCodec) Marshal(v any) ([]byte, error) {
	data, err := json.Marshal(v)
	return mask(data), err
}

func (maskingCodec) Unmarshal(data []byte, v any) error { return json.Unmarshal(mask(data), v) }

func mask(data []byte) (masked []byte) {
	for _, b := range data {
		masked = append(masked, ^b)
	}
	return masked
}

func TestRunValuesOfACustomCodecStayEncoded(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, maskingCodec{})
	runs.Start(t, "r", "secret", func(c *flow.Context, _ any) (any, error) {
		_ = runs.Step(c, "charge", 0, "secret", nil)
		return waitForGo(c, nil)
	})
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	post(t, pages, runURL("r"), signalForm(t, pages, "r", `"secret"`))
	runs.Drain(t)
	text := visibleText(t, pages, runURL("r"))
	require.Contains(t, text, "signal go received")
	require.Contains(t, text, "the store has a custom codec")
	require.NotContains(t, text, "secret")
}

func TestRelativesInAnotherQueue(t *testing.T) {
	t.Parallel()
	client, database := mongotest.ReplicaSet(t).Database(t)
	runs := monitortest.OpenRuns(t, client, database, nil)
	gpu, err := flow.New(runs.Store, flow.Options{Queue: "gpu"})
	require.NoError(t, err)
	require.NoError(t, gpu.Setup(t.Context()))
	render := flow.Register(gpu, "render", waitForGo)
	runs.Start(t, "film", nil, func(c *flow.Context, _ any) (any, error) { return flow.RunChild(c, render, "frame", nil) })
	parents := monitor.New(runs.Engine.Store(), viewOnly)
	children := monitor.New(gpu.Store(), viewOnly)
	require.Contains(t, visibleText(t, parents, runURL("film")), "child frame (in another queue, or deleted): began just now.")
	require.Contains(t, visibleText(t, children, runURL("frame")), "child of film in the default queue")
	require.NotContains(t, monitortest.Get(t, children, runURL("frame")).Body, "id=film")
	requireErrorPage(t, monitortest.Get(t, parents, runURL("frame")), http.StatusNotFound, "may be in another queue")
	require.Contains(t, visibleText(t, children, "/"), database+", queue gpu")

	require.NoError(t, gpu.Terminate(t.Context(), "frame", ""))
	children = monitor.New(gpu.Store(), allActions)
	requireErrorPage(t, discardAllDeadLetters(t, gpu.Store(), children), http.StatusConflict, "the run “film” would wait forever")
}

func TestStepsAreInOrderAndPaginated(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) {
		for i := 1; i <= 60; i++ { // several steps end in one millisecond
			_ = runs.Step(c, fmt.Sprint("s", i), time.Duration(i%3+1)*100*time.Microsecond, nil, nil)
		}
		return nil, nil
	})
	pages := monitor.New(runs.Engine.Store(), viewOnly)
	for query, want := range map[string][2]int{"": {11, 60}, "&from=1": {1, 50}, "&from=51": {51, 60}, "&from=9223372036854775807": {11, 60}} {
		text := withoutKeys(visibleText(t, pages, runURL("r")+query))
		rows := ""
		for i := want[0]; i <= want[1]; i++ {
			rows += fmt.Sprintf("step s%d done <1 ms ", i)
		}
		require.Contains(t, text, fmt.Sprintf("Steps %d to %d of 60.", want[0], want[1]))
		require.Contains(t, text, "UTC. "+rows)
		require.Equal(t, want[1]-want[0]+1, strings.Count(text, "step s"))
	}
	require.Contains(t, monitortest.Get(t, pages, runURL("r")).Body, `<a href="?from=1&amp;id=r&amp;page=execution">Earlier`)
	require.Contains(t, monitortest.Get(t, pages, runURL("r")+"&from=1").Body, `<a href="?from=51&amp;id=r&amp;page=execution">Later`)
	for _, from := range []string{"0", "-1", "x"} {
		requireErrorPage(t, monitortest.Get(t, pages, runURL("r")+"&from="+from), http.StatusBadRequest, "must be a positive number")
	}
}

func TestRunPageReadsOnlyItsOwnCheckpoints(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	var sent mongotest.Commands
	server := mongotest.ReplicaSet(t)
	_, database := server.Database(t)
	runs := monitortest.OpenRuns(t, server.Client(t, options.Client().SetMonitor(sent.Monitor())), database, nil)
	require.NoError(t, runs.Engine.Setup(t.Context()))
	runs.FillOrder(t)
	runs.Start(t, "other", nil, func(c *flow.Context, _ any) (any, error) {
		return nil, flow.ForEach(c, make([]int, 30), 30, func(c *flow.Context, i, _ int) error {
			return flow.Do(c, fmt.Sprint(i), func(context.Context) error { return nil })
		})
	})
	pages := monitor.New(runs.Engine.Store(), viewOnly)
	visibleText(t, pages, runURL("order-1042")) // the first request also checks the indexes
	sent.Reset()
	visibleText(t, pages, runURL("order-1042"))
	commands := sent.Commands()
	require.LessOrEqual(t, len(commands), 10) // four of them search the children and grandchildren, and two decide on the tabs
	for _, c := range commands {
		cost := mongotest.Explain(t, runs.Client.Database(runs.Database), c.Body)
		require.False(t, cost.CollectionScan(), c.Body)
		require.LessOrEqual(t, cost.KeysExamined, int64(10), c.Body)
	}
}

func TestDamagedRunKeepsAPage(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) {
		return nil, errors.Join(runs.Step(c, "charge", 0, nil, nil), flow.Sleep(c, "nap", time.Hour))
	})
	pages := monitor.New(runs.Engine.Store(), viewOnly)
	require.Contains(t, visibleText(t, pages, runURL("r")), "sleep nap: began just now, ends in 1 h.")
	_, err := runs.Client.Database(runs.Database).Collection("flow_checkpoints").UpdateMany(t.Context(), bson.M{}, bson.M{"$set": bson.M{"kind": "odd"}})
	require.NoError(t, err)
	require.Regexp(t, `Damaged run.* unknown kind "odd"`, visibleText(t, pages, runURL("r")))
}

// readableCodec stands in for a custom codec that does not encrypt.
type readableCodec struct{}

func (readableCodec) Marshal(v any) ([]byte, error)      { return json.Marshal(v) }
func (readableCodec) Unmarshal(data []byte, v any) error { return json.Unmarshal(data, v) }

func TestValuesOfACustomCodecCanBeRedacted(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, readableCodec{})
	runs.Start(t, "r", "secret", func(c *flow.Context, in any) (any, error) {
		_, err := waitForGo(c, nil)
		return in, err
	})
	for _, name := range []string{"unread", "go"} {
		require.NoError(t, runs.Engine.Signal(t.Context(), "r", name, "secret", ""))
	}
	runs.Drain(t)
	pages := monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.View, Payload: func(p monitor.Payload) string {
		return strings.ReplaceAll(string(p.Data), "secret", "hidden")
	}})
	require.Contains(t, visibleText(t, pages, runURL("r")), `Input "hidden"`)
	for _, address := range []string{runURL("r"), "/?text=state&id=r"} {
		body := monitortest.Get(t, pages, address).Body
		require.NotContains(t, body, base64.StdEncoding.EncodeToString([]byte(`"secret"`)), address)
		require.Equal(t, 3, strings.Count(body, "8 bytes, encoded by Config.Codec"), address)
	}
}

func TestRunPageShowsAPostponedStepAsARetry(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant of TestRunPage")
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) {
		return nil, runs.Step(c, "book", 0, nil, runner.Postpone(time.Minute, errors.New("WriteConflict")))
	})
	text := visibleText(t, monitor.New(runs.Engine.Store(), viewOnly), runURL("r"))
	require.Regexp(t, `step book: postponed, first tried .* The next attempt is in 1 min.* WriteConflict`, text)
	require.Contains(t, text, "step book retrying")
}
