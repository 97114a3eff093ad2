package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"html"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// blockedOrder is a workflow that is blocked once it is deployed with isWrong. i is the run's input.
type blockedOrder struct {
	code          func(c *flow.Context, pay *flow.Action[int, int], i int, isWrong bool) error
	signal        string   // sent after the wrong deploy
	payloads      []string // of the signal, by input
	rewind        []string // if set, the call to rewind to after the wrong deploy, and the calls to keep
	cause, remedy string
}

var blockedOrderIDs = []string{"alice", "bob", "order-17"}

func (o blockedOrder) block(t *testing.T, s *deployFixture) {
	t.Helper()
	deploy := func(isWrong bool) *flow.Workflow[int, int] {
		s.engine = storetest.NewEngine(t, s.store, flow.Options{})
		pay := flow.RegisterAction(s.engine, "pay", func(context.Context, int) (int, error) { return 0, nil },
			func(context.Context, int, int) error { return nil })
		return flow.Register(s.engine, "order", func(c *flow.Context, i int) (int, error) {
			err := o.code(c, pay, i, isWrong)
			if err != nil {
				return 0, err
			}
			paid, err := flow.WaitForSignal[quoteInCents](c, "go", 0)
			return paid.Cents, err
		})
	}
	order := deploy(false)
	for i, id := range blockedOrderIDs {
		_, err := order.Start(t.Context(), id, i)
		require.NoError(t, err)
	}
	s.drain(t)
	deploy(true)
	for i, id := range blockedOrderIDs {
		if o.rewind != nil {
			s.requireRun(t, "pause -flow -yes "+id, exitOK)
			require.NoError(t, s.engine.Rewind(t.Context(), id, o.rewind[0], o.rewind[1:]...))
			s.requireRun(t, "resume -flow -yes "+id, exitOK)
		}
		require.NoError(t, s.engine.Signal(t.Context(), id, o.signal, json.RawMessage(o.payloads[i%len(o.payloads)]), ""))
	}
	s.drain(t)
}

func changeNothing(*flow.Context, *flow.Action[int, int], int, bool) error { return nil }

func raisePrice(c *flow.Context, pay *flow.Action[int, int], i int, isWrong bool) error {
	price := i
	if isWrong {
		price++
	}
	_, err := pay.Do(c, "pay "+c.RunID(), price)
	return err
}

func reverseItems(c *flow.Context, _ *flow.Action[int, int], i int, isWrong bool) error {
	items := []int{i, i + 1}
	if isWrong {
		slices.Reverse(items)
	}
	return flow.ForEach(c, items, 1, func(c *flow.Context, index, _ int) error {
		doNothing(c, fmt.Sprint("ship ", i+index))
		return nil
	})
}

func turnStepIntoAction(c *flow.Context, pay *flow.Action[int, int], i int, isWrong bool) (err error) {
	if isWrong {
		_, err = pay.Do(c, "pay "+c.RunID(), i)
	} else {
		_, err = flow.Step(c, "pay "+c.RunID(), func(context.Context) (int, error) { return 0, nil })
	}
	return err
}

func failBeforeMail(c *flow.Context, _ *flow.Action[int, int], _ int, isWrong bool) error {
	doNothing(c, "check")
	if isWrong {
		return errors.New("out of stock\nIf only " + c.RunID() + " had ordered earlier")
	}
	doNothing(c, "mail")
	return nil
}

func blockedOrders() map[string]blockedOrder {
	valid := []string{`{"Cents":1}`}
	return map[string]blockedOrder{
		"input": {
			raisePrice, "go", valid, nil,
			`workflow "order" passes another input to the stored call "action pay *"`, "action.StoredInput(c, ",
		},
		"items": {
			reverseItems, "go", valid, nil,
			`workflow "order" has changed the order of its items, so another item reaches the call "step ship *"`, "Give the items a fixed order",
		},
		"role": {
			turnStepIntoAction, "go", valid, nil,
			`"pay *" has begun as a step, but is now an action`, "Give the new call another name",
		},
		"kept call": {
			failBeforeMail, "go", valid, []string{"step check", "step mail"},
			`the run would end FAILED without reaching "step mail", which a rewind has kept`, "Undo those calls by hand",
		},
		"undecodable": {
			changeNothing, "go", []string{`"a"`, `{"Cents":true}`, `{"Cents":1.5}`}, nil,
			`because the signal "go" cannot be decoded into main.quoteInCents`, "-timely",
		},
		"renamed field": {
			changeNothing, "go", []string{`{"Cent":1}`, `{"Euros":1,"Tax":2}`}, nil,
			`because the signal "go" cannot be read: *, which main.quoteInCents does not read, and lacks ["Cents"]`, "its json tag",
		},
	}
}

func TestEachKindOfBlockIsOneGroupWithItsRemedy(t *testing.T) {
	t.Parallel()
	for name, order := range blockedOrders() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newDeployFixture(t)
			order.block(t, s)
			s.requireOneGroup(t, order.cause, order.remedy)
		})
	}
}

func TestUnexpectedSignalsAreOneGroupWithTheirRisk(t *testing.T) {
	t.Parallel()
	s := newDeployFixture(t)
	s.block(t, func(c *flow.Context, _ *flow.Workflow[int, int], _ int, _ bool) {
		_, _ = flow.WaitForSignal[int](c, "stop "+c.RunID(), 0)
	}, blockedOrderIDs...)
	for _, id := range blockedOrderIDs {
		require.NoError(t, s.engine.Cancel(t.Context(), id))
	}
	s.drain(t)
	s.requireOneGroup(t, `"signal stop *#*", because the signal "go" is unexpected`, `c.ExpectSignals("go")`, "the run may undo its actions")
}

func TestLostWinnersOfASelectAreOneGroup(t *testing.T) {
	t.Parallel()
	s := newDeployFixture(t)
	s.block(t, func(c *flow.Context, child *flow.Workflow[int, int], _ int, isWrong bool) {
		ship, _ := flow.StartChild(c, child, c.ChildID("ship"), 0)
		source := flow.Source(ship)
		if isWrong {
			source = flow.OnSignal[int]("shipped")
		}
		_, _ = flow.Select(c, "news", 0, source)
	}, blockedOrderIDs...)
	s.requireOneGroup(t, `"select news" has chosen "child */ship", which is no longer among its sources`, "Keep that child")
}

// requireOneGroup checks that every report has one entry for the runs of blockedOrderIDs, with the remedy and without other advice.
func (s *deployFixture) requireOneGroup(t *testing.T, cause string, remedy ...string) {
	t.Helper()
	s.terminalColumns = 80
	problems := s.doctorProblems(t)
	require.Len(t, problems, 1)
	requireLine(t, problems[0], append(remedy, "3 runs are blocked", cause)...)
	require.NotContains(t, problems[0], "terminate -yes")
	s.requireRun(t, "stuck -flow -causes", exitOK, cause, "-> ")
	counts := s.requireRun(t, "stuck -flow -causes -json", exitOK).jsonLines(t)
	require.Len(t, counts, 1)
	require.EqualValues(t, 3, counts[0]["count"])
	requireLine(t, counts[0]["remedy"].(string), remedy...)
	require.NotContains(t, counts[0]["remedy"], "ordered earlier", "the error of one run is no remedy for all")
	retry := s.run(t, "retry", "-flow", "-cause", counts[0]["cause"].(string))
	require.Contains(t, retry.out+retry.err, "3 runs")

	message := s.describe(t, "alice").Summary.Outcome
	shown, _, _ := strings.Cut(s.requireRun(t, "show -flow alice", exitOK, "\n\n"+message+"\n").out, "\nstate\n")
	require.Equal(t, 1, strings.Count(shown, message[:20]), shown)
	require.NotContains(t, shown, "until a deploy")

	m := s.startMonitor(t)
	page := html.UnescapeString(m.requireText("?queue=-&page=execution&id=alice", "Blocked"))
	require.Regexp(t, `<h2>Blocked[^<]*</h2><pre class="error">`+regexp.QuoteMeta(message)+"</pre>", page)
	require.NotContains(t, page, "after a deploy")
	for class, address := range map[string]string{"problems": "?queue=-", "causes": blockedRunsPage} {
		texts, links := m.listItems(address, class)
		require.Len(t, texts, 1)
		requireLine(t, texts[0], append(remedy, cause)...)
		m.requireText(links[0], "3 of 3 have this cause")
	}
}
