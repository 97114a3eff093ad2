package monitor_test

import (
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

const needsAdminister = "needs the level “administer”"

var (
	viewOnly        = monitor.Options{Authorize: monitortest.View}
	operateOnly     = monitor.Options{Authorize: monitortest.Operate}
	allActions      = monitor.Options{Authorize: monitortest.Administer}
	belowAdminister = []monitor.Options{viewOnly, operateOnly}
)

// actionsByLevel has the actions that each level adds.
var actionsByLevel = map[monitor.Level][]string{
	monitor.Operate: {
		"pause workflow", "resume workflow", "pause handler", "resume handler",
		"requeue", "give up", "retry", "interrupt", "pause", "resume",
		"requeue deliveries", "give up a delivery", "retry deliveries", "interrupt deliveries",
		"signal run", "cancel run", "resume run", "resume runs", "retry run", "restart schedule",
	},
	monitor.Administer: {
		"supply signal", "accept differences", "accept cause",
		"discard", "repair", "discard deliveries", "terminate run", "rewind run", "resolve step", "discard signals",
		"override quota", "remove override", "cancel previewed runs", "resume previewed runs", "redo previewed runs",
	},
}

func actionsUpTo(level monitor.Level) (actions []string) {
	for l := monitor.None; l <= level; l++ {
		actions = append(actions, actionsByLevel[l]...)
	}
	return actions
}

// levelMonitor is one handler for all levels. It has a client of its own, so that sent has only the monitor's commands.
type levelMonitor struct {
	handler http.Handler
	sent    mongotest.Commands
}

func newLevelMonitor(t *testing.T, database string, authorize func(*http.Request) monitor.Level) *levelMonitor {
	t.Helper()
	m := new(levelMonitor)
	s := monitortest.OpenSite(t, mongotest.ReplicaSet(t).Client(t, options.Client().SetMonitor(m.sent.Monitor())), database)
	m.handler = monitor.New(s.Store, monitor.Options{Authorize: authorize, Outbox: s.Outbox, Engines: s.Engines()})
	m.sent.Reset()
	return m
}

func levelInHeader(r *http.Request) monitor.Level {
	level, _ := strconv.Atoi(r.Header.Get("Level"))
	return monitor.Level(level)
}

// at returns a handler that sends each request with a level for levelInHeader.
func (m *levelMonitor) at(level monitor.Level) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("Level", strconv.Itoa(int(level)))
		m.handler.ServeHTTP(w, r)
	})
}

// everyRoute returns the address of each page, asset, text, preview and error, in each part of a monitortest.Site and in an unknown queue.
func everyRoute() (addresses []string) {
	queries := []string{
		"", "refresh=5", "refresh=x", "page=nothing", "file=nothing", "text=state&id=stuck", "text=event&id=h:stuck",
		"page=executions&preview=cancel", "page=executions&preview=resume",
	}
	for _, name := range monitor.PageNames {
		queries = append(queries, "page="+name)
	}
	for _, name := range monitor.AssetNames {
		queries = append(queries, "file="+name)
	}
	for _, part := range []string{"/?", "/?queue=-&", "/?queue=imports&", "/?queue=nothing&"} {
		for _, query := range queries {
			addresses = append(addresses, part+query)
		}
	}
	return addresses
}

func TestRefusalReadsAndRevealsNothing(t *testing.T) {
	t.Parallel()
	const database = "never-read"
	requireRefusals := func(m *levelMonitor, level monitor.Level, want string) {
		var replies []monitortest.Response
		for _, address := range everyRoute() {
			for _, method := range []string{http.MethodGet, http.MethodHead, http.MethodPut} {
				replies = append(replies, monitortest.Do(t, m.at(level), httptest.NewRequestWithContext(t.Context(), method, address, nil)))
			}
			for _, action := range monitor.ActionNames {
				replies = append(replies, post(t, m.at(level), address, url.Values{"do": {action}, "entry": {"x"}, "confirmed": {"yes"}}))
			}
			replies = append(replies, postFromSite(t, m.at(level), address, nil, "cross-site"))
		}
		first := replies[0]
		require.Equal(t, http.StatusForbidden, first.Code)
		require.Equal(t, "no-store", first.Header.Get("Cache-Control"))
		require.Contains(t, first.Body, want)
		require.NotRegexp(t, database+"|imports", first.Body)
		for _, reply := range replies {
			require.Equal(t, first, reply, "a refusal must not depend on the request")
		}
		require.Empty(t, m.sent.Names())
	}
	requireRefusals(newLevelMonitor(t, database, nil), monitor.Administer, "Options.Authorize")
	m := newLevelMonitor(t, database, levelInHeader)
	for _, level := range []monitor.Level{monitor.None, -1, monitor.Administer + 1} {
		requireRefusals(m, level, "You may not use this monitor")
	}
}

func TestActionAboveTheLevelReadsNothing(t *testing.T) {
	t.Parallel()
	require.ElementsMatch(t, monitor.ActionNames, actionsUpTo(monitor.Administer))
	m := newLevelMonitor(t, "never-read", levelInHeader)
	for needed, actions := range actionsByLevel {
		for level := monitor.View; level < needed; level++ {
			for _, action := range actions {
				for _, form := range []url.Values{
					{"do": {action}, "entry": {"x"}}, {"do": {action}, "entry": {"x"}, "confirmed": {"yes"}}, {"all": {action}, "shown": {"x"}},
					{"do": {action, "pause"}, "all": {"pause"}, "shown": {"x"}},
				} {
					for _, address := range []string{"/", "/?queue=-"} {
						requireErrorPage(t, post(t, m.at(level), address, form), http.StatusForbidden, "needs the level “"+needed.String()+"”")
					}
				}
			}
		}
	}
	require.Empty(t, m.sent.Names())
}

// fillForEveryButton returns the addresses that, together with everyRoute, offer every action.
func fillForEveryButton(t *testing.T, s *monitortest.Site) []string {
	t.Helper()
	unblocking := fillForUnblocking(t, s)
	s.FillProblems(t)
	s.Orders.FillWrongTax(t, "mail")
	s.Orders.FillDispute(t, "disputed", "tax")
	s.Orders.Start(t, "waiting", nil, waitForGo)
	s.Orders.Pause(t, "disputed")
	sendSignals(t, s.Orders, "waiting", "typo")
	require.NoError(t, s.Imports.Engine.SetQuota(t.Context(), "imports", "", &flow.Quota{Concurrency: 7}))
	s.FillIncident(t)
	addresses := []string{"/?queue=imports&page=limits&name=imports", "/?page=deliveries&status=dead"}
	for _, id := range []string{"stuck", "hung", "paused", "damaged"} {
		addresses = append(addresses, runURL(id), deliveryURL("h:"+id))
	}
	for _, id := range []string{"sub/7", "disputed", "waiting", "chat-1", "schedule nightly"} {
		addresses = append(addresses, runURL(id)+"&queue=-")
	}
	return append(addresses, unblocking...)
}

// fillForUnblocking stores a held wait, a run that a rollback has blocked, and two pauses. It returns the pages with their buttons.
func fillForUnblocking(t *testing.T, s *monitortest.Site) []string {
	t.Helper()
	s.Imports.Start(t, "held", nil, func(c *flow.Context, _ any) (any, error) { return flow.WaitForSignal[any](c, "go", time.Second) })
	sendSignals(t, s.Imports, "held", "typo")
	s.Imports.Clock.Advance(time.Second)
	s.Imports.FillRollback(t, "rolled-back")
	_, err := s.Imports.Engine.PauseWorkflow(t.Context(), "order", "")
	require.NoError(t, err)
	s.Publish(t, outbox.Message{ID: "fax-1", Type: "fax.requested", Handlers: []string{"fax"}})
	_, err = s.Outbox.PauseHandler(t.Context(), "fax", "")
	require.NoError(t, err)
	const queue = "&queue=imports"
	return []string{pausesURL, pausesURL + queue, "/?page=stuck" + queue, runURL("held") + queue, runURL("rolled-back") + queue}
}

var actionFieldPattern = regexp.MustCompile(`name="(?:do|all)" value="([^"]*)"`)

func TestEachLevelGetsItsPagesAndButtons(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := monitortest.NewSite(t)
	addresses := append(fillForEveryButton(t, s), everyRoute()...)
	m := &levelMonitor{handler: monitor.New(s.Store, monitor.Options{Authorize: levelInHeader, Outbox: s.Outbox, Engines: s.Engines()})}
	codes := map[string]int{}
	// The levels descend, so that a level which outlived its request would show too much.
	for level := monitor.Administer; level >= monitor.View; level-- {
		offered := map[string]bool{}
		for _, address := range addresses {
			page := monitortest.Get(t, m.at(level), address)
			switch {
			case level == monitor.Administer:
				require.NotEqual(t, http.StatusForbidden, page.Code, address)
				codes[address] = page.Code
			case strings.Contains(address, "preview=") && strings.Contains(address, "queue=") && codes[address] == http.StatusOK:
				requireErrorPage(t, page, http.StatusForbidden, needsAdminister)
			default:
				require.Equal(t, codes[address], page.Code, "%s at %s", address, level)
			}
			for _, field := range actionFieldPattern.FindAllStringSubmatch(page.Body, -1) {
				offered[field[1]] = true
			}
			if level < monitor.Administer {
				require.NotContains(t, page.Body, "matching runs", "%s at %s", address, level)
			}
		}
		require.ElementsMatch(t, actionsUpTo(level), slices.Collect(maps.Keys(offered)), level)
		for _, action := range actionsUpTo(level) {
			for _, address := range []string{"/", "/?queue=-"} {
				reply := post(t, m.at(level), address, url.Values{"do": {action}, "entry": {"nothing"}})
				require.NotEqual(t, http.StatusForbidden, reply.Code, "%s at %s", action, level)
			}
		}
	}
}

func TestLevelString(t *testing.T) {
	t.Parallel()
	for level, want := range map[monitor.Level]string{0: "none", monitor.View: "view", -1: "Level(-1)", 4: "Level(4)"} {
		require.Equal(t, want, level.String())
	}
}
